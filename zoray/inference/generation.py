"""One completion while it is generated: how its tokens are chosen, how they become text, and where it ends."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import torch

from zoray.model.weights.generator import draw_tokens

CONTEXT_TOKENS = 8
"""Tokens that are decoded before new ones: some tokenizers drop the space before a first word."""

_MOST_DECODED = 64
"""Tokens beyond which the text that is certain is no longer decoded with each new token."""

_GREEDY_BELOW = 1e-5
"""Temperature below which decoding is greedy, because dividing the logits by it may overflow."""

_INCOMPLETE = "\N{REPLACEMENT CHARACTER}"


class Detokenizer:
    """Turns tokens into text as they come. It holds back an incomplete character or stop string.

    Args:
        before: The tokens that the text continues.
        keeps_special: Whether the text has special tokens, such as those around a call of a tool.
        lead: The end of the prompt that its tokens lack. The model writes it again, and the text leaves it out.

    Attributes:
        stopped: Whether a stop string has been generated. The text ends before it.
    """

    def __init__(
        self, tokenizer: Any, before: Sequence[int], stops: Sequence[str], keeps_special: bool = False, lead: str = ""
    ) -> None:
        self._tokenizer = tokenizer
        self._stops = stops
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
        held_back = max((overlap(text, stop) for stop in self._stops), default=0)
        new = self._new(text[: len(text) - held_back])
        if len(self._tokens) > _MOST_DECODED and self._emitted == len(whole):
            self._start_anew()
        return new

    def rest(self) -> str:
        """Return what was held back."""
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
        stop_positions = [text.index(stop) for stop in self._stops if stop in text]
        self.stopped = bool(stop_positions)
        return text[: min(stop_positions, default=len(text))]

    def _new(self, text: str) -> str:
        new = text[self._emitted :]
        self._emitted += len(new)
        return new


def overlap(text: str, stop: str) -> int:
    """Return the length of the longest proper prefix of `stop` that `text` ends with."""
    return next((size for size in range(len(stop) - 1, 0, -1) if text.endswith(stop[:size])), 0)


@dataclass(frozen=True)
class Sampling:
    """How tokens are chosen. The random numbers depend only on the seed and the position, and not on the batch."""

    temperature: float = 0.0
    top_p: float = 1.0
    seed: int = 0

    def draw(self, logits: torch.Tensor, position: int) -> int:
        """Return a sampled token, for logits (vocabulary,)."""
        if self.top_p < 1:
            probabilities, order = (logits.float() / self.temperature).softmax(0).sort(descending=True)
            is_beyond = probabilities.cumsum(0)[:-1] >= self.top_p
            logits = logits.index_fill(0, order[1:][is_beyond], -math.inf)
        return int(draw_tokens(logits[None], self.temperature, [self.seed], position)[0])


Ending = Literal["stop", "length", "error", "canceled"]


@dataclass(eq=False)
class Generation:
    """A prompt, and its completion so far.

    Attributes:
        max_tokens: The most tokens of the completion. With the prompt, they fit into the model's context.
        listener: A function that gets the new text after each token, and then once more with the ending.
        ending: Why it has ended, or None while it goes on.
        error: The cause of the ending `error`.
    """

    prompt: list[int]
    max_tokens: int
    stop_tokens: Collection[int]
    detokenizer: Detokenizer
    sampling: Sampling = Sampling()
    listener: Callable[[str, Ending | None], None] | None = None
    tokens: list[int] = field(default_factory=list)
    text: str = ""
    ending: Ending | None = None
    error: Exception | None = None

    @property
    def length(self) -> int:
        """Return the number of tokens of the prompt and the completion."""
        return len(self.prompt) + len(self.tokens)

    def add(self, token: int) -> None:
        """Take the next token."""
        self.tokens.append(token)
        is_stop = token in self.stop_tokens
        self._say("" if is_stop else self.detokenizer.add(token), None)
        if is_stop or self.detokenizer.stopped:
            self.end("stop")
        elif len(self.tokens) >= self.max_tokens:
            self.end("length")

    def end(self, ending: Ending, error: Exception | None = None) -> None:
        """End the completion, unless it has ended."""
        if self.ending is None:
            self.error = error
            self.ending = ending
            self._say("" if error else self.detokenizer.rest(), ending)

    def _say(self, text: str, ending: Ending | None) -> None:
        self.text += text
        if self.listener:
            self.listener(text, ending)


def advance(generations: Sequence[Generation], logits: torch.Tensor, agreed: Callable[[Any], Any]) -> list[int]:
    """Give each generation that goes on its next token, from its row of the logits. Return a token for each row.

    Args:
        agreed: `Network.agreed`, which gives all shards the same likeliest tokens.
    """
    likeliest: tuple[list[float], list[int]] = agreed([values.tolist() for values in logits.max(1)])
    largest, tokens = likeliest
    for row, (generation, value) in enumerate(zip(generations, largest, strict=True)):
        if not math.isfinite(value):
            generation.end("error", FloatingPointError("its outputs are not finite"))
        elif generation.ending is None:
            if generation.sampling.temperature >= _GREEDY_BELOW:
                tokens[row] = generation.sampling.draw(logits[row], len(generation.tokens))
            generation.add(tokens[row])
    return tokens
