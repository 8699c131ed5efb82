"""`optimizer: adamw`: the step of `torch.optim.AdamW` (Loshchilov and Hutter 2019), with the same bits everywhere."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from zoray.optimizers.slopes import SlopeOptimizer
from zoray.schema import RunConfig

if TYPE_CHECKING:
    import torch

_SMALLEST_MOMENT = 1e-28
"""Moments stay away from denormal numbers, which are slow, and which some processes flush to zero."""

_SHARE_OF_BLOCK = 0.1
"""A weight whose gradient has been tiny may get a usual one, which must not drown the rest of its block in noise."""

_SMALLEST_SIZE = 1e-9


@dataclass(frozen=True)
class AdamW(SlopeOptimizer):
    """AdamW on slopes. `beta1`, `beta2` and `epsilon` mean what they mean in torch."""

    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8

    keys = (*SlopeOptimizer.keys, "adam_beta1", "adam_beta2", "adam_epsilon")
    moments = ("first", "second")

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        """Return the optimizer of a run."""
        optimizer = super().from_config(config)
        return replace(optimizer, beta1=config.adam_beta1, beta2=config.adam_beta2, epsilon=config.adam_epsilon)

    def direction(self, gradient: torch.Tensor, moments: dict[str, torch.Tensor], count: int) -> torch.Tensor:
        """Return m / (sqrt(v) + epsilon), with both moments corrected for their start at zero."""
        from zoray.update import exact

        first = moments["first"].mul_(self.beta1).add_(gradient * (1 - self.beta1)).hardshrink(_SMALLEST_MOMENT)
        moments["first"] = first
        second = moments["second"].mul_(self.beta2).add_((gradient * gradient).mul_(1 - self.beta2))
        second.clamp_(min=_SMALLEST_MOMENT)
        divisor = exact.sqrt(second).mul_(1 / math.sqrt(1 - exact.power(self.beta2, count))).add_(self.epsilon)
        return (first / divisor).mul_(1 / (1 - exact.power(self.beta1, count)))

    def usual_size(self, moments: dict[str, torch.Tensor]) -> torch.Tensor:
        """Return sqrt(v + 0.1 * the mean of v in the weight's block)."""
        from zoray.update import exact

        second = moments["second"]
        floor = exact.block_means(second).mul_(_SHARE_OF_BLOCK).add_(_SMALLEST_SIZE * _SMALLEST_SIZE)
        return exact.sqrt(second + floor)
