"""Turns generated tokens into text, and finds the stop strings in it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

CONTEXT_TOKENS = 8
"""Tokens that are decoded before new ones: some tokenizers drop the space before a first word."""

_MOST_DECODED = 64
"""Tokens beyond which the text that is certain is no longer decoded with each new token."""

_INCOMPLETE = "\N{REPLACEMENT CHARACTER}"


class Detokenizer:
    """Turns tokens into text as they come. It holds back an incomplete character or stop string.

    Args:
        before: The tokens that the text continues.
        keeps_special: Whether the text has special tokens, such as those around a call of a tool.
        lead: The end of the prompt that its tokens lack. The model writes it again, and the text leaves it out.

    Attributes:
        stops: Strings that end the text.
        stopped: Whether a stop string has been generated. The text ends before it.
    """

    def __init__(
        self, tokenizer: Any, before: Sequence[int], stops: Sequence[str], keeps_special: bool = False, lead: str = ""
    ) -> None:
        self._tokenizer = tokenizer
        self.stops = stops
        self._keeps_special = keeps_special
        self._lead = lead
        self._tokens = list(before)
        self._context = self._decode(self._tokens)
        self._emitted = 0  # characters
        self.stopped = False

    def add(self, token: int) -> str:
        """Take one more token, and return the text that is now certain."""
        self._tokens.append(token)
        text = whole = self._text()
        if self.stopped:
            return self._new(text)
        text = text.rstrip(_INCOMPLETE)
        held_back = max((overlap(text, stop) for stop in self.stops), default=0)
        new = self._new(text[: len(text) - held_back])
        if len(self._tokens) > _MOST_DECODED and self._emitted == len(whole):
            self._start_anew()
        return new

    def rest(self, tokens: Sequence[int] = ()) -> str:
        """Take the last tokens, and return their text with all that was held back."""
        self._tokens += tokens
        return self._new(self._text())

    def _start_anew(self) -> None:
        tokens = self._tokens[-CONTEXT_TOKENS:]
        context = self._decode(tokens)
        if context.strip() and _INCOMPLETE not in context:
            self._tokens = tokens
            self._context = context
            self._emitted = 0
            self._lead = ""

    def _decode(self, tokens: list[int]) -> str:
        skips = not self._keeps_special
        return str(self._tokenizer.decode(tokens, skip_special_tokens=skips, clean_up_tokenization_spaces=False))

    def _text(self) -> str:
        """Return the text behind the context, up to the first stop string. Sets `stopped`."""
        decoded = self._decode(self._tokens)
        context = os.path.commonprefix([self._context, decoded])  # noqa: RUF071 (these are no paths)
        text = decoded[len(context) :]
        text = "" if self._lead.startswith(text) else text.removeprefix(self._lead)
        stop_positions = [text.index(stop) for stop in self.stops if stop in text]
        self.stopped = bool(stop_positions)
        return text[: min(stop_positions, default=len(text))]

    def _new(self, text: str) -> str:
        new = text[self._emitted :]
        self._emitted += len(new)
        return new


def context_before(tokenizer: Any, prompt: Sequence[int], is_turn: bool) -> list[int]:
    """Return the tokens behind which a completion is decoded. Without any, SentencePiece drops its first space.

    That space only parts a turn from its prompt, unless the prompt has white space of its own for that.
    """
    before = list(prompt[-CONTEXT_TOKENS:])
    return [] if is_turn and not tokenizer.decode(before, clean_up_tokenization_spaces=False)[-1:].isspace() else before


def overlap(text: str, stop: str) -> int:
    """Return the length of the longest proper prefix of `stop` that `text` ends with."""
    return next((size for size in range(len(stop) - 1, 0, -1) if text.endswith(stop[:size])), 0)


def special_stops(tokenizer: Any, stops: Sequence[str]) -> list[int]:
    """Return the stop strings that are added tokens, as ids. A text without special tokens would never show them."""
    added = tokenizer.added_tokens_encoder if stops else {}
    return [added[stop] for stop in stops if stop in added]
