"""Draws each row's next token on the device of its logits, without a wait. So a CUDA graph can hold the draw."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from zoray.generation.completion import Generation
from zoray.system.transfers import fetch

_GREEDY_BELOW = 1e-5
"""Temperature below which decoding is greedy, because dividing the logits by it may overflow."""

_FIXED_POINT = 2.0**52
"""Probability 1 as an integer. A float64 still holds the sum of a row."""

Agreed = Callable[[Any], Any]
"""Returns one value for all processes that generate the same rows, so that they go on alike."""


class Draws(NamedTuple):
    """How the rows draw one token, as tensors (rows, 1). All are None if all rows are greedy.

    Attributes:
        numbers: The uniform random numbers, in float64.
        temperatures: 0 for a greedy row.
        top_p: None if all rows keep all tokens.
    """

    numbers: torch.Tensor | None = None
    temperatures: torch.Tensor | None = None
    top_p: torch.Tensor | None = None

    @classmethod
    def of(cls, generations: Sequence[Generation | None], ahead: int = 0) -> Draws:
        """Return those of the token `ahead` tokens after the next, on the CPU. None stands for a row of padding."""
        sampled = [one if one and one.sampling.temperature >= _GREEDY_BELOW else None for one in generations]
        if not any(sampled):
            return cls()
        temperatures = [one.sampling.temperature if one else 0.0 for one in sampled]
        top_p = [one.sampling.top_p if one else 1.0 for one in sampled]
        numbers = _column([one.random_number(ahead) if one else 0.0 for one in sampled], torch.float64)
        return cls(numbers, _column(temperatures), _column(top_p) if min(top_p) < 1 else None)


class Drawn(NamedTuple):
    """A token for each row, and its log-probability: 0 for a greedy one, and NaN if the logits are not finite."""

    tokens: torch.Tensor
    logprobs: torch.Tensor


def draw(logits: torch.Tensor, draws: Draws) -> Drawn:
    """Return a token for each row of the logits."""
    if draws.numbers is None or draws.temperatures is None:
        largest, tokens = logits.max(1)
        return Drawn(tokens, (largest - largest).float())
    is_greedy = draws.temperatures == 0
    scaled = logits.float() / draws.temperatures.masked_fill(is_greedy, 1.0)
    if draws.top_p is not None:
        scaled = scaled.masked_fill(_beyond(scaled.softmax(1), draws.top_p), -math.inf)
    probabilities = scaled.softmax(1)
    sums = _running_sums(probabilities)
    thresholds = (draws.numbers * sums[:, -1:]).to(sums.dtype)
    # A CPU's threshold may be rounded up to the whole sum, and NaN finds no token.
    tokens = torch.searchsorted(sums, thresholds, right=not sums.is_cpu).clamp(max=logits.shape[1] - 1)
    if not is_greedy.is_cpu or is_greedy.any():
        tokens = torch.where(is_greedy, logits.argmax(1, keepdim=True), tokens)
    return Drawn(tokens[:, 0], (probabilities.gather(1, tokens).log() * ~is_greedy)[:, 0])


def hand_over(generations: Sequence[Generation | None], drawn: Sequence[Drawn]) -> None:
    """Give each generation its part of some consecutive tokens, with one wait for the device."""
    on_host = [tensor.tolist() for tensor in fetch([tensor for of_token in drawn for tensor in of_token])]
    for tokens, logprobs in zip(on_host[::2], on_host[1::2], strict=True):
        for generation, token, logprob in zip(generations, tokens, logprobs, strict=True):
            if generation:
                generation.add(token, logprob)


def agree(drawn: Drawn, agreed: Agreed | None) -> Drawn:
    """Return the same tokens in all processes."""
    if agreed is None:
        return drawn
    values = agreed([tensor.tolist() for tensor in fetch(drawn)])
    return Drawn(*(tensor.new_tensor(own) for tensor, own in zip(drawn, values, strict=True)))


def _beyond(probabilities: torch.Tensor, top_p: torch.Tensor) -> torch.Tensor:
    """Return which tokens are not among the fewest likeliest ones whose probabilities reach `top_p`."""
    ordered, order = probabilities.sort(dim=1, descending=True, stable=True)
    sums = _running_sums(ordered)
    is_reached = (sums >= top_p.double() * sums[:, -1:]) & (top_p < 1)
    is_beyond = torch.cat([torch.zeros_like(is_reached[:, :1]), is_reached[:, :-1]], 1)
    return torch.empty_like(is_beyond).scatter_(1, order, is_beyond)


def _running_sums(probabilities: torch.Tensor) -> torch.Tensor:
    """Return each row's cumulative sums. A GPU adds integers, because the order of its additions varies."""
    return (probabilities if probabilities.is_cpu else (probabilities.nan_to_num() * _FIXED_POINT).long()).cumsum(1)


def _column(values: Sequence[float], dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.tensor(values, dtype=dtype, device="cpu")[:, None]
