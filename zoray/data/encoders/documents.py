"""Plain documents: tokenized in pieces, so that one may be of any length, and packed into sequences."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

from zoray.data.chat.messages import is_chat
from zoray.data.chat.turns import excerpt
from zoray.data.source import CONTINUED, Cells, Row
from zoray.data.tokens import Example, token_ids, without_second_bos
from zoray.errors import DataError
from zoray.model.forward.shared_prefixes import common_length

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_PIECE = 1 << 16
"""Minimum number of characters in a piece that is cut off a document. The maximum is twice that."""

_CONTEXT = "\0context"
"""A cell in the row of a piece: the characters before it, on which its first token may depend."""

_CONTEXT_LENGTH = 32

_TOKEN_BOUNDARIES = (re.compile(r"(?<=\w) (?=\w)"), re.compile(r"(?<=[^\W\d_])[\n,.\uff0c\u3002\u3001]"))
"""Positions that tokens do not cross, the safest first: a space between words, and punctuation after a letter."""


class Documents:
    """The documents in a column."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, column: str) -> None:
        self._tokenizer = tokenizer
        self._column = column

    def is_document(self, cell: Any) -> bool:
        """Return whether a cell is plain text, and not a chat."""
        return isinstance(cell, str) and not is_chat(cell)

    def split(self, rows: Iterator[Row]) -> Iterator[Row]:
        """Cut documents into pieces whose tokens are those of the whole. A reader's own pieces are joined first.

        Raises:
            DataError: Some rows are chats, and others documents.
        """
        column = self._column
        has_documents = None
        context = rest = ""
        for cells, place in rows:
            is_document = bool(context or rest) or self.is_document(cells[column])
            if has_documents not in (None, is_document):
                what = (
                    f"Some rows are chats, and others plain text. The first that differs has {excerpt(cells[column])}."
                )
                raise DataError(what, where=f"{place}, column {column}", advice="Give all rows the same form.")
            has_documents = is_document
            if not is_document:
                yield cells, place
                continue
            text = rest + cells[column]
            start = 0
            while len(text) - start > 2 * _PIECE:
                end = _end_of_piece(text, start)
                yield {column: text[start:end], _CONTEXT: context, CONTINUED: True}, place
                context = text[end - _CONTEXT_LENGTH : end]
                start = end
            rest = text[start:]
            if not cells.get(CONTINUED):
                yield {column: rest, _CONTEXT: context}, place
                context = rest = ""

    def tokenize(self, rows: Sequence[Row]) -> Iterator[list[int]]:
        """Yield the tokens of documents or their pieces. Each document ends with one EOS token."""
        eos = self._tokenizer.eos_token_id
        bos = self._tokenizer.bos_token_id  # a tokenizer takes microseconds to look these up
        spelled = str(self._tokenizer.eos_token)
        texts = [cells.get(_CONTEXT, "") + cells[self._column] for cells, _ in rows]
        for (cells, _), tokens in zip(rows, token_ids(self._tokenizer, texts, special=True), strict=True):
            if cells.get(_CONTEXT):
                tokens = self._without_context(tokens, cells[_CONTEXT], cells[self._column])
            elif tokens[:1] == [bos]:
                tokens = without_second_bos(self._tokenizer, tokens)
            if cells.get(CONTINUED) or (spelled in cells[self._column] and self._has_ended(cells[self._column])):
                yield self._without_suffix(tokens)
            elif self._suffix and tokens[-2:] == [eos, eos]:
                yield tokens[:-1]  # the text spells out the token that the tokenizer adds
            elif eos is None or tokens[-1:] == [eos]:
                yield tokens
            else:
                yield [*tokens, eos]

    def pack(
        self, examples: Iterable[Example], length: int, warn_of_rest: Callable[[str], None] | None = None
    ) -> Iterator[Example]:
        """Pack the examples without a `start` into sequences of `length` tokens; pass the others on.

        Each sequence begins with the BOS token, if the documents do. The tokens after the last full sequence
        become a shorter one.

        Args:
            warn_of_rest: For held-out text, of which only full sequences are scored, if there is one: the eval loss is
                a mean over sequences, in which a few tokens would weigh as much as a full one. It gets a warning if the
                rest is more than a hundredth of all.
        """
        bos = None
        count = 0
        rest: list[int] = []
        for example in examples:
            if "start" in example:
                yield example
                count += 1
                continue
            rest += example["tokens"]
            if bos is None:
                bos = self._sequence_start(rest)[: length - 1]
            start = 0
            while True:
                added = [] if rest[start : start + len(bos)] == bos else bos
                end = start + length - len(added)
                if end > len(rest):
                    break
                yield {"tokens": added + rest[start:end], "start": [0], "cut": [0]}
                start = end
                count += 1
            del rest[:start]
        if count and warn_of_rest:
            if len(rest) > max(1, count * length / 100):  # a single one is the EOS token
                what = f"The last {len(rest):,} held-out tokens of the column {self._column} are not scored"
                warn_of_rest(f"{what}: documents are packed, and these do not fill a sequence of task.max_length.")
            return
        if count and bos and rest and rest[: len(bos)] != bos:
            rest = bos + rest
        if len(rest) >= 2:  # the first token of a sequence is not predicted
            yield {"tokens": rest, "start": [0], "cut": [0]}
        elif not count:
            raise DataError(
                "The documents have no text.",
                where=f"column {self._column}",
                advice="Name the column with the text in task.text_column.",
            )

    def _has_ended(self, text: str) -> bool:
        """Return whether a text spells out the EOS token at its end. A chat template may put a line break after it."""
        eos = self._tokenizer.eos_token
        return bool(eos) and text.rstrip().endswith(str(eos))

    def _sequence_start(self, document: list[int]) -> list[int]:
        """Return the BOS token that the tokenizer puts before every text, or that the first document spells out."""
        (plain,) = token_ids(self._tokenizer, ["a"])
        (framed,) = token_ids(self._tokenizer, ["a"], special=True)
        added = framed[: len(framed) - len(plain) - len(self._suffix)]
        is_spelled = len(document) > 1 and document[0] == self._tokenizer.bos_token_id
        return added or (document[:1] if is_spelled else [])

    def _without_context(self, tokens: list[int], context: str, piece: str) -> list[int]:
        """Return the tokens of a piece, from those of its context and itself."""
        context_tokens = self._without_suffix(token_ids(self._tokenizer, [context], special=True)[0])
        if common_length(context_tokens, tokens) == len(context_tokens):
            return tokens[len(context_tokens) :]
        return token_ids(self._tokenizer, [piece])[0] + self._suffix  # a token spans the cut

    @cached_property
    def _suffix(self) -> list[int]:
        """Return the special tokens that the tokenizer appends to every text."""
        (plain,) = token_ids(self._tokenizer, ["a"])
        (framed,) = token_ids(self._tokenizer, ["a"], special=True)
        appended = framed[::-1].index(plain[-1])
        return framed[len(framed) - appended :]

    def _without_suffix(self, tokens: list[int]) -> list[int]:
        return tokens[: len(tokens) - len(self._suffix)]


def _end_of_piece(text: str, start: int) -> int:
    for pattern in _TOKEN_BOUNDARIES:
        if match := pattern.search(text, start + _PIECE, start + 2 * _PIECE):
            return match.start()
    return start + _PIECE


def is_whole(cells: Cells) -> bool:
    """Return whether a row of `Documents.split` is a whole document, and no piece of one."""
    return not (cells.get(_CONTEXT) or cells.get(CONTINUED))
