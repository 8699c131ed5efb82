"""Tokenizes rendered chats so that each prompt ends with the tokens that it has when the model generates."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from zoray._core.data.chat.template import Rendered
from zoray._core.data.chat.turns import Span
from zoray._core.data.tokens import Example, clipped_chat, require_unicode, token_ids

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_LEAD = "\ue000"
"""A private-use character, which merges with no other. It takes the space that SentencePiece puts before a text."""

_BATCH_CHARACTERS = 1 << 16
"""Limits one call of the tokenizer. The texts of a chat's turns may repeat its history many times."""

_START = itemgetter(0)
_END = itemgetter(1)

_Tokens = tuple[list[int], list[int]]
"""Tokens, and the positions where the loss starts, ends, starts again, and so on."""


class _Piece(NamedTuple):
    """A part of a chat that is tokenized by itself. One that `continues` another begins with a trained span."""

    text: str
    spans: Sequence[Span]
    continues: bool


class ChatTokenizer:
    """Tokenizes a chat as a whole, except where the end of a prompt would merge with the start of its answer."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = tokenizer
        lead, word, both = token_ids(tokenizer, [_LEAD, "a", _LEAD + "a"])
        adds_space = both[: len(lead)] == lead and both[len(lead) :] not in (word, [])
        self._lead = _LEAD if adds_space else ""
        self._lead_tokens = len(lead) if adds_space else 0

    def examples(self, texts: Sequence[tuple[Rendered, str]], max_length: int) -> Iterator[Example]:
        """Yield the examples of chats, each given with its row's place. Only text far beyond `max_length` is cut.

        Raises:
            DataError: a chat has a character that no tokenizer takes.
        """
        chats = [clipped_chat(rendered, max_length) for rendered, _ in texts]
        pieces = []
        for chat, (_, place) in zip(chats, texts, strict=True):
            require_unicode(chat.text, place)
            cuts = [start for start, _ in chat.spans if _follows_loose_space(chat.text, start)]
            pieces.append(_split(_Piece(chat.text, chat.spans, False), cuts))
        encoded = chain.from_iterable(map(self._encode, _batches(chain.from_iterable(pieces))))
        for chat, of_chat, (whole, _) in zip(chats, pieces, texts, strict=True):
            tokens, boundaries = next(encoded) if len(of_chat) == 1 else _joined(islice(encoded, len(of_chat)))
            yield {"tokens": tokens, "start": boundaries, "cut": [int(chat is not whole)]}

    def _encode(self, pieces: list[_Piece]) -> Iterator[_Tokens]:
        texts = [self._lead + piece.text if piece.continues else piece.text for piece in pieces]
        encoded = self._tokenizer(texts, add_special_tokens=False, return_attention_mask=False, verbose=False)
        encodings = encoded.encodings or [None] * len(pieces)  # a tokenizer written in Python has no offsets
        for piece, text, tokens, encoding in zip(pieces, texts, encoded["input_ids"], encodings, strict=True):
            offsets = None if encoding is None else encoding.offsets
            shift = len(text) - len(piece.text)
            skipped = self._lead_tokens if shift else 0
            boundaries = []
            merged = []
            for start, end in piece.spans:
                first = self._first_token(text, start + shift, tokens, offsets) if start else skipped
                if first is None:
                    merged.append(start)
                else:
                    boundaries += [first - skipped, self._tokens_up_to(text, end + shift, offsets) - skipped]
            yield _joined(self._encode(_split(piece, merged))) if merged else (tokens[skipped:], boundaries)

    def _first_token(self, text: str, start: int, tokens: list[int], offsets: list[Span] | None) -> int | None:
        """Return the index of the token that begins at a character, or None if a token has text on both sides."""
        if offsets is None:
            (before,) = token_ids(self._tokenizer, [text[:start]])
            return len(before) if tokens[: len(before)] == before else None
        first = bisect_right(offsets, start, key=_END)
        return None if first < len(offsets) and offsets[first][0] < start else first

    def _tokens_up_to(self, text: str, end: int, offsets: list[Span] | None) -> int:
        """Count the tokens before a character. The last of them may take white space after it."""
        if offsets is None:
            return len(token_ids(self._tokenizer, [text[:end]])[0])
        count = bisect_left(offsets, end, key=_START)
        return count - 1 if count and text[end : offsets[count - 1][1]].strip() else count


def _batches(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
    batch = []
    size = 0
    for piece in pieces:
        batch.append(piece)
        size += len(piece.text)
        if size >= _BATCH_CHARACTERS:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _follows_loose_space(text: str, position: int) -> bool:
    """Return whether the white space before a position may be other tokens once a word follows it."""
    return position > 1 and (text[position - 1] == " " or text[position - 2 : position].isspace())


def _split(piece: _Piece, cuts: list[int]) -> list[_Piece]:
    """Cut a piece at the starts of some of its spans."""
    if not cuts:
        return [piece]
    pieces = []
    for first, last in pairwise([0, *cuts, len(piece.text)]):
        spans = [(start - first, end - first) for start, end in piece.spans if first <= start < last]
        pieces.append(_Piece(piece.text[first:last], spans, piece.continues or first > 0))
    return pieces


def _joined(pieces: Iterable[_Tokens]) -> _Tokens:
    (tokens, boundaries), *others = pieces
    for more_tokens, more_boundaries in others:
        boundaries += [len(tokens) + boundary for boundary in more_boundaries]
        tokens += more_tokens
    return tokens, boundaries
