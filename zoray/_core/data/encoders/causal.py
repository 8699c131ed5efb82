"""`kind: causal_lm`: documents, completions after a prompt, and chats."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from zoray._core.data.cells import as_text
from zoray._core.data.chat.messages import Chat, completed, conversation, is_chat, parsed_chat
from zoray._core.data.chat.turns import read_range_flags
from zoray._core.data.encoders.base import Encoder, Pair, Verbatim, with_end
from zoray._core.data.encoders.documents import Documents
from zoray._core.data.encoders.useless_rows import counting_blank, counting_empty
from zoray._core.data.source import Cells, Row
from zoray._core.data.tokens import Example, chunks
from zoray._core.files import File
from zoray._core.schema import (
    CausalLMTask,
    RunConfig,
)
from zoray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class CausalEncoder(Encoder[CausalLMTask]):
    """Without a prompt, documents are joined by the EOS token and packed into sequences of `max_length` tokens.

    With one, an example is a row: prompt, completion, EOS. The loss is on the last two. A chat is an example
    too, with the loss on the assistant's turns.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._documents = Documents(tokenizer, self.task.text_column, self.rules)
        self._eos = "" if self.seq2seq else str(tokenizer.eos_token or "")

    @property
    def reads_all_columns(self) -> bool:
        """Return True, because a chat takes its system prompt and its tools from other columns."""
        return True

    def read(self, files: list[File], warn: Callable[[str], None], held_out: bool = False) -> Iterator[Row]:
        """Yield the rows, and long documents in pieces."""
        rows = super().read(files, warn, held_out)
        rows = counting_empty(rows, self.task.text_column, self.task.prompt is not None, warn)
        if self.task.prompt is not None:
            return rows
        return self._documents.split(counting_blank(rows, [self.task.text_column], warn))

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Encode completions, chats or documents. Documents have no `start` until `finish` packs them."""
        for chunk in chunks(rows):
            first_cells, first_place = chunk[0]
            if self.task.prompt is None and self._documents.is_document(first_cells[self.task.text_column]):
                if self.seq2seq:
                    raise self.needs_pairs(first_place)
                yield from ({"tokens": tokens} for tokens in self._documents.tokenize(chunk))
            else:
                for examples in self.encode_mixed([self._pair_or_chat(*row) for row in chunk]):
                    yield from examples

    def finish(self, examples: Iterable[Example]) -> Iterator[Example]:
        """Pack documents."""
        return self._documents.pack(examples, self.task.max_length)

    def _pair_or_chat(self, cells: Cells, place: str) -> Pair | Chat:
        """Return what a row is: a prompt with its completion, or a chat."""
        cell = cells[self.task.text_column]
        if is_chat(cell, self.rules):
            cell = parsed_chat(cell, place)
            read_range_flags(cell, self.rules)
        if self.task.prompt is None:
            chat = conversation(cell, self.other_cells(cells), place)
            pair = self.without_template(chat, required=True)
            return chat if pair is None else with_end(pair, self._eos)
        prompt = self.prompt(cells, place)
        cell = as_text(cell)
        has_messages = not isinstance(prompt, str) or is_chat(cell, self.rules)
        if not has_messages and not isinstance(cell, str):
            kind = "null" if cell is None else f"a {type(cell).__name__}, {cell!r:.60}"
            what = f"The completion is {kind}; it must be a text."
            advice = "Write a text into the cell (json.dumps makes one of a list or an object), or remove the row."
            raise DataError(what, where=f"{place}, column {self.task.text_column}", advice=advice)
        if has_messages or self.task.chat:
            chat = completed(prompt, cell, self.other_cells(cells), place)
            pair = self.without_template(chat, required=has_messages)
            return chat if pair is None else with_end(pair, self._eos)
        if self._is_continued(prompt):
            return with_end(Verbatim(prompt, cell, place), self._eos)
        return with_end((prompt, cell, place), self._eos)
