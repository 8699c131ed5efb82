"""The encoders of rows with one target: causal language modeling, generation, and classification with a head."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched, compress
from operator import not_
from typing import TYPE_CHECKING, Any

from zoray.data import DataConfig
from zoray.data.cells import as_text, as_texts
from zoray.data.chat.messages import Chat, completed, conversation, is_chat, parsed_chat
from zoray.data.chat.repeated_prompt import Exchange, with_one_prompt
from zoray.data.chat.turns import read_range_flags
from zoray.data.class_labels.classes import Classes
from zoray.data.encoders import formatted, refusals
from zoray.data.encoders.base import Encoder, Pair, Verbatim, with_end
from zoray.data.encoders.documents import Documents, is_whole
from zoray.data.encoders.unread import Note, notes_of_chat, notes_of_prompt, noting
from zoray.data.encoders.useless_rows import (
    EMPTY_COMPLETION,
    FAULT,
    LONG_CHAT,
    counting_blank,
    counting_empty,
    fault_note,
    is_empty_completion,
)
from zoray.data.oddities import accepts
from zoray.data.prompting import template_text
from zoray.data.source import Cells, Row
from zoray.data.tokens import CHUNK, Example, clipped, without_frame
from zoray.errors import DataError
from zoray.schema.prompt import evaluate
from zoray.schema.tasks.supervised import CausalLMTask, ClassificationTask, GenerationTask
from zoray.system.files import File

if TYPE_CHECKING:
    from transformers import BatchEncoding, PreTrainedTokenizerBase

_FIRST_CHARACTERS = 32
"""Number of characters at a prompt's start that show that a completion does not repeat it."""


class CausalEncoder(Encoder[CausalLMTask]):
    """Without a prompt, documents are joined by the EOS token and packed into sequences of `max_length` tokens.

    With one, an example is a row: prompt, completion, EOS. The loss is on the last two. A chat is an example
    too, with the loss on the assistant's turns.
    """

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._documents = Documents(tokenizer, self.task.text_column)
        self._eos = "" if self.seq2seq else str(tokenizer.eos_token or "")
        self._template_text = template_text(config, tokenizer)
        self._trains_empty = accepts(config, "empty_completions")
        self._packs_chats = accepts(config, "packed_chats")
        self._warn_of_rest: Callable[[str], None] | None = None

    @property
    def reads_all_columns(self) -> bool:
        """Return True, because a chat takes its system prompt and its tools from other columns."""
        return True

    def read(self, files: list[File], warn: Callable[[str], None], held_out: bool = False) -> Iterator[Row]:
        """Yield the rows, and long documents in pieces."""
        rows = super().read(files, warn, held_out)
        if self._trains_empty:
            rows = counting_empty(rows, self.task.text_column, self.task.prompt is not None, warn)
        rows = noting(formatted.checking_first(rows, self._markup, warn), self._notes, warn)
        if self.task.prompt is not None:
            return rows
        self._warn_of_rest = warn if held_out else None  # for `finish`
        return self._documents.split(counting_blank(rows, [self.task.text_column], warn))

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Encode completions, chats or documents. Documents have no `start` until `finish` packs them."""
        for chunk in batched(rows, CHUNK):
            first_cells, first_place = chunk[0]
            if self.task.prompt is None and self._documents.is_document(first_cells[self.task.text_column]):
                if self.seq2seq:
                    raise self.needs_pairs(first_place)
                yield from map(self._document, chunk, self._documents.tokenize(chunk))
            else:
                kept, empty = self._without_empty(chunk)
                yield from ({"tokens": [], FAULT: fault_note(EMPTY_COMPLETION, "", place)} for place in empty)
                items = [self._pair_or_chat(*row) for row in kept]
                for item, examples in zip(items, self.encode_mixed(items), strict=True):
                    for example in examples:
                        if self.task.skip_long_chats and isinstance(item, Chat) and example["cut"][0]:
                            yield {**example, FAULT: fault_note(LONG_CHAT, "", item.place)}
                        else:
                            yield example

    def _document(self, row: Row, tokens: list[int]) -> Example:
        """Return a document to be packed. A formatted chat is an example of its own: a cut would part it."""
        cells, _ = row
        if self._packs_chats or not (is_whole(cells) and formatted.has_turns(cells[self.task.text_column])):
            return {"tokens": tokens}
        if len(tokens) > self.task.max_length:
            return {"tokens": tokens, "cut": [1]}  # the default length covers it, unless the model's context does not
        return {"tokens": tokens, "start": [0], "cut": [0]}

    def _without_empty(self, rows: Sequence[Row]) -> tuple[list[Row], list[str]]:
        """Return the rows that are trained, and the places of those whose completion says nothing."""
        has_prompt = self.task.prompt is not None
        column = self.task.text_column
        empty = [not self._trains_empty and is_empty_completion(row[0][column], has_prompt, row[1]) for row in rows]
        return list(compress(rows, map(not_, empty))), [place for _, place in compress(rows, empty)]

    def finish(self, examples: Iterable[Example]) -> Iterator[Example]:
        """Pack documents."""
        return self._documents.pack(examples, self.task.max_length, self._warn_of_rest)

    def _markup(self, cells: Cells, place: str) -> Iterator[str]:
        cell = cells[self.task.text_column]
        if self.task.prompt is None and self._documents.is_document(cell):
            yield from formatted.of_document(self, cell)
            return
        if self.task.prompt is not None:
            prompt, (cell,), _, _ = self._exchange(self.prompt(cells, place), cell, place)
            yield from formatted.of_prompt(self, prompt)
        yield from formatted.of_completion(self, cell)

    def _notes(self, cells: Cells, place: str) -> Iterator[Note]:
        """Yield what the model does not read of a row, or reads otherwise than the row has it."""
        cell = cells[self.task.text_column]
        yield from notes_of_chat(cell, self._template_text, place, is_answer=True)
        if self.task.prompt is None:
            return
        prompt = self.prompt(cells, place)
        yield from notes_of_chat(prompt, self._template_text, place, is_answer=False)
        yield from notes_of_prompt(prompt, cell, place)
        if note := self._exchange(prompt, parsed_chat(cell, place) if is_chat(cell) else cell, place).note:
            yield note

    def _exchange(self, prompt: Any, cell: Any, place: str) -> Exchange:
        """Return a prompt and its completion. An encoder-decoder's target may well repeat its source."""
        if self.seq2seq or not (isinstance(cell, str) or is_chat(cell)):
            return Exchange(prompt, [cell])
        if (
            type(prompt) is str
            and type(cell) is str
            and not all(map(cell.__contains__, prompt[:_FIRST_CHARACTERS].split()))
        ):
            return Exchange(prompt, [cell])  # most completions lack one of the prompt's first words
        return with_one_prompt(prompt, [cell], not self.task.chat, place)

    def _pair_or_chat(self, cells: Cells, place: str) -> Pair | Chat:
        """Return what a row is: a prompt with its completion, or a chat."""
        cell = cells[self.task.text_column]
        if is_chat(cell):
            cell = parsed_chat(cell, place)
            read_range_flags(cell)
        if self.task.prompt is None:
            chat = conversation(cell, self.other_cells(cells), place)
            pair = self.without_template(chat, required=True)
            if pair is None and not any(turn.message["role"] == "assistant" for turn in chat.turns):
                refusals.refuse_answer_beside_chat(self.task.text_column, cells, place)
            return chat if pair is None else with_end(pair, self._eos)
        prompt = self.prompt(cells, place)
        cell = as_text(cell)
        has_messages = not isinstance(prompt, str) or is_chat(cell)
        is_list_of_objects = isinstance(cell, list) and any(isinstance(item, dict) for item in cell)
        if not (isinstance(cell, str) or is_chat(cell) or (has_messages and is_list_of_objects)):
            raise refusals.no_completion(cell, f"{place}, column {self.task.text_column}")
        prompt, (cell,), _, is_split = self._exchange(prompt, cell, place)
        if has_messages or self.task.chat:
            chat = completed(prompt, cell, self.other_cells(cells), place)
            pair = self.without_template(chat, required=has_messages)
            return chat if pair is None else with_end(pair, self._eos)
        if is_split or self._is_continued(prompt):
            return with_end(Verbatim(prompt, cell, place), self._eos)
        return with_end((prompt, cell, place), self._eos)


class GenerationEncoder(Encoder[GenerationTask]):
    """An example is prompt, first reference answer and `stop`. `references` has all of them, as JSON in UTF-8."""

    @property
    def stops(self) -> list[str]:
        """Return the texts that end a completion.

        An encoder-decoder's ends with its end token, and may have several lines.
        """
        return [] if self.seq2seq and self.task.stop == "\n" else [self.task.stop]

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Yield the prompts with their first answers, and all answers for the comparison."""
        task = self.task
        stop = "" if self.seq2seq else task.stop
        for chunk in batched(rows, CHUNK):
            references = [self.references(cells, place) for cells, place in chunk]
            pairs = [
                (self.text(task.prompt, cells, place), answers[0] + stop, place)
                for (cells, place), answers in zip(chunk, references, strict=True)
            ]
            for example, answers in zip(self.encode_pairs(pairs, task.max_new_tokens), references, strict=True):
                yield {**example, "references": list(json.dumps(answers, ensure_ascii=False).encode(errors="replace"))}

    def references(self, cells: Cells, place: str) -> list[str]:
        """Return the reference answers of a row, without white space around them."""
        try:
            value = evaluate(self.task.answer, cells, place)
        except DataError as error:
            refusals.advise_on_answer(error, self.task.answer, cells)
            raise
        texts = as_texts(value if isinstance(value, list) else [value])
        answers = [self._without_ending(text.strip()) if isinstance(text, str) else "" for text in texts]
        if not answers or not all(answers):
            raise refusals.no_references(self.task.answer, value, answers, place)
        if cut := [answer for answer in answers if any(stop in answer for stop in self.stops)]:
            what = f"The answer {cut[0]!r:.80} contains task.stop, {self.task.stop!r}, at which generation ends."
            raise DataError(what, where=place, advice="Set task.stop to a text that no answer contains.")
        return answers

    def _without_ending(self, answer: str) -> str:
        """Remove the EOS token and the stop that an answer spells out at its end. No generated text has them."""
        for ending in (str(self.tokenizer.eos_token or ""), *self.stops):
            answer = answer.removesuffix(ending.rstrip()).rstrip()
        return answer


def encode_texts(
    task: ClassificationTask, tokenizer: PreTrainedTokenizerBase, classes: Classes, rows: Iterator[Row]
) -> Iterator[Example]:
    """Yield the `tokens` of each row, their `types` for a pair of texts, its `label`, and whether it was `cut`."""
    for chunk in batched(rows, CHUNK):
        texts = [cells[task.text_column] for cells, _ in chunk]
        pairs = [cells[task.text_pair_column] for cells, _ in chunk] if task.text_pair_column else None
        encoded = tokenize_texts(tokenizer, texts, pairs, task.max_length)
        types = encoded.get("token_type_ids") if pairs else None
        for index, (cells, place) in enumerate(chunk):
            tokens = encoded["input_ids"][index]
            if not tokens:
                what = f"The text {texts[index]!r:.40} has no tokens."
                raise DataError(
                    what, where=f"{place}, column {task.text_column}", advice="Fill it in, or remove the row."
                )
            yield {
                "tokens": tokens,
                "types": types[index] if types else [],
                "label": classes.of_cell(cells[task.label_column], task, place),
                "cut": [int(bool(encoded.encodings and encoded.encodings[index].overflowing))],
            }


def tokenize_texts(
    tokenizer: PreTrainedTokenizerBase, texts: list[str], pairs: list[str] | None, max_length: int
) -> BatchEncoding:
    """Return a classifier's inputs for texts or pairs of texts, cut to `max_length`."""
    texts = [clipped(text, max_length) for text in without_frame(tokenizer, texts)]
    if pairs:
        between = "" if tokenizer.num_special_tokens_to_add(pair=True) else "\n"  # or nothing would separate them
        pairs = [between + clipped(text, max_length) for text in without_frame(tokenizer, pairs)]
    encoded: BatchEncoding = tokenizer(texts, pairs, truncation=True, max_length=max_length, verbose=False)
    return encoded
