"""Generates completions with `transformers`, and passes their text on token by token."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from launch._internal.serving.prompts import Prompt
from launch._internal.serving.request import Request
from zoray._core.models.seq2seq import generate
from zoray._core.models.source import padding_id

_GREEDY_BELOW = 1e-5
"""Temperature below which decoding is greedy, because dividing the logits by it may overflow."""

_CONTEXT_TOKENS = 8
"""Tokens of the prompt that are decoded with a completion: some tokenizers drop the space before a first word."""


@dataclass(frozen=True)
class Delta:
    """What one token adds to a completion.

    Attributes:
        choice: Index of the completion.
        text: The new text, which may be empty.
        finish_reason: `stop` or `length` in a completion's last delta, which stands for no token.
    """

    choice: int
    text: str
    finish_reason: str | None = None


class Detokenizer:
    """Turns tokens into text as they come. It holds back an incomplete character or stop string.

    Args:
        before: The tokens that the text continues.

    Attributes:
        stopped: Whether a stop string has been generated. The text ends before it.
    """

    def __init__(self, tokenizer: Any, before: Sequence[int], stops: Sequence[str]) -> None:
        self._tokenizer = tokenizer
        self._stops = stops
        self._tokens = list(before)
        self._context = self._decode()
        self._emitted = 0  # characters
        self.stopped = False

    def add(self, token: int) -> str:
        """Take one more token, and return the text that is now certain."""
        self._tokens.append(token)
        text = self._text()
        if not self.stopped:
            text = text.rstrip("\N{REPLACEMENT CHARACTER}")
            held_back = max((_overlap(text, stop) for stop in self._stops), default=0)
            text = text[: len(text) - held_back]
        return self._new(text)

    def rest(self) -> str:
        """Return what was held back."""
        return self._new(self._text())

    def _decode(self) -> str:
        return str(self._tokenizer.decode(self._tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False))

    def _text(self) -> str:
        """Return the completion so far, up to the first stop string. Sets `stopped`."""
        decoded = self._decode()
        context = os.path.commonprefix([self._context, decoded])  # noqa: RUF071 (these are no paths)
        text = decoded[len(context) :]
        stop_positions = [text.index(stop) for stop in self._stops if stop in text]
        self.stopped = bool(stop_positions)
        return text[: min(stop_positions, default=len(text))]

    def _new(self, text: str) -> str:
        new = text[self._emitted :]
        self._emitted += len(new)
        return new


def _overlap(text: str, stop: str) -> int:
    """Return the length of the longest proper prefix of `stop` that `text` ends with."""
    return next((size for size in range(len(stop) - 1, 0, -1) if text.endswith(stop[:size])), 0)


def complete(
    model: Any, tokenizer: Any, request: Request, prompts: Sequence[Prompt], emit: Callable[[Delta], None]
) -> None:
    """Generate `request.n` completions of each prompt, one after the other. `emit` may raise to end it."""
    torch.manual_seed(secrets.randbits(64) if request.seed is None else request.seed % 2**64)
    repeated = [prompt for prompt in prompts for _ in range(request.n)]
    for choice, prompt in enumerate(repeated):
        _complete_one(model, tokenizer, request, prompt, choice, emit)


def _complete_one(
    model: Any, tokenizer: Any, request: Request, prompt: Prompt, choice: int, emit: Callable[[Delta], None]
) -> None:
    before = [] if model.config.is_encoder_decoder else prompt.tokens[-_CONTEXT_TOKENS:]
    detokenizer = Detokenizer(tokenizer, before, request.stops)
    eos_tokens = _eos_tokens(model, tokenizer)
    ended = False

    def after_token(tokens: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
        """Pass a new token on. As a stopping criterion, unlike a streamer, it can also end the completion."""
        nonlocal ended
        if not ended:
            token = int(tokens[0, -1])
            emit(Delta(choice, "" if token in eos_tokens else detokenizer.add(token)))
            ended = token in eos_tokens or detokenizer.stopped
        return torch.tensor([ended], device=tokens.device)

    if prompt.max_tokens:
        ids = torch.tensor([prompt.tokens], device=model.device)
        generate(
            model,
            ids,
            torch.ones_like(ids),
            max_new_tokens=prompt.max_tokens,
            eos_token_id=eos_tokens or None,
            forced_eos_token_id=None,  # BART's would make a completion that is cut look whole
            pad_token_id=padding_id(tokenizer),
            stopping_criteria=[after_token],
            use_cache=True,
            **_sampling(request),
        )
    emit(Delta(choice, detokenizer.rest(), "stop" if ended else "length"))


def _eos_tokens(model: Any, tokenizer: Any) -> list[int]:
    configured = model.generation_config.eos_token_id
    if not isinstance(configured, list):
        configured = [configured]
    return sorted({*configured, tokenizer.eos_token_id} - {None})


def _sampling(request: Request) -> dict[str, Any]:
    """Return the request's sampling options, which override the model's generation_config.json."""
    plain = {"num_beams": 1, "num_return_sequences": 1, "repetition_penalty": 1.0}
    if request.temperature < _GREEDY_BELOW:
        return {**plain, "do_sample": False}
    return {**plain, "do_sample": True, "temperature": request.temperature, "top_p": request.top_p, "top_k": 0}
