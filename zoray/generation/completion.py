"""One completion while it is generated, and when it has ended."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from zoray.generation.text import Detokenizer

Ending = Literal["stop", "length", "error", "canceled"]

_FIRST_NUMBERS = 256


@dataclass(frozen=True)
class Sampling:
    """How tokens are chosen. The random numbers depend only on the seed and the position, and not on the batch."""

    temperature: float = 0.0
    top_p: float = 1.0
    seed: int = 0


class Completion(NamedTuple):
    """One turn of the model, as it was generated.

    Attributes:
        text: The text up to the first stop, without special tokens.
        tokens: All token ids, with the one that ended the turn.
        logprobs: Log-probabilities with which they were sampled; 0 for greedy decoding.
        is_cut: Whether `max_new_tokens` ended the turn.
    """

    text: str
    tokens: list[int]
    logprobs: list[float]
    is_cut: bool


@dataclass(eq=False)
class Generation:
    """A prompt, and its completion so far.

    Attributes:
        max_tokens: The most tokens of the completion. With the prompt, they fit into the model's context.
        listener: A function that gets the new text after each token, and then once more with the ending.
        text: The completion. Without a listener, it is whole only at the end.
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
    logprobs: list[float] = field(default_factory=list)
    text: str = ""
    ending: Ending | None = None
    error: Exception | None = None
    _undecoded: list[int] = field(default_factory=list, init=False)
    _numbers: npt.NDArray[np.float64] = field(default_factory=lambda: np.empty(0), init=False)

    @property
    def length(self) -> int:
        """Return the number of tokens of the prompt and the completion."""
        return len(self.prompt) + len(self.tokens)

    @property
    def tokens_left(self) -> int:
        """Return the most tokens that it can still get."""
        return self.max_tokens - len(self.tokens)

    def random_number(self, ahead: int = 0) -> float:
        """Return the uniform number with which the next token is drawn, or the one `ahead` tokens after it."""
        position = len(self.tokens) + ahead
        if position >= len(self._numbers):
            self._numbers = np.random.default_rng(self.sampling.seed).random(max(_FIRST_NUMBERS, 2 * position))
        return float(self._numbers[position])

    def add(self, token: int, logprob: float = 0.0) -> None:
        """Take the next token, unless the completion has ended. NaN says that the logits were not finite."""
        if self.ending is not None:
            return
        self.tokens.append(token)
        self.logprobs.append(logprob)
        if math.isnan(logprob):
            self.end("error", FloatingPointError("its outputs are not finite"))
            return
        is_stop = token in self.stop_tokens
        if self.listener or self.detokenizer.stops:
            self._say("" if is_stop else self.detokenizer.add(token), None)
        elif not is_stop:
            self._undecoded.append(token)
        if is_stop or self.detokenizer.stopped:
            self.end("stop")
        elif not self.tokens_left:
            self.end("length")

    def end(self, ending: Ending, error: Exception | None = None) -> None:
        """End the completion, unless it has ended."""
        if self.ending is None:
            self.error = error
            self.ending = ending
            self._say("" if error else self.detokenizer.rest(self._undecoded), ending)

    def _say(self, text: str, ending: Ending | None) -> None:
        self.text += text
        if self.listener:
            self.listener(text, ending)
