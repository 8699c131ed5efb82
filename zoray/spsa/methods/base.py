"""The interface of a method, and the statistics that methods share."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

TARGET_SLOPE = 100.0
"""RMS slope of a token's loss for which default learning rates are made. A small model's own weights are near it."""

State = tuple[float, ...]
"""What a method keeps from step to step: float32 values, stored in the commit. Empty before the first step."""


@dataclass(frozen=True, slots=True)
class Slopes:
    """The measurements of a step.

    Attributes:
        values: Slope of the loss along each direction. Directions without a finite loss are left out.
        directions: Number K of directions in the step, including those left out.
        loss: Mean loss of the step.
        noise_share: Share of the slopes' mean square that comes from the choice of examples, or NaN if unknown.
        curvature: z'Hz along the first direction z, where H is the loss's Hessian, or None if it was not measured.
        gain: Number of steps of the first size that this one stands for.
        ahead: The run's progress, in such steps, less its number of steps.
        mean_curvature: Mean of the curvatures that the step's passes report, or 0 if they report none.
    """

    values: tuple[float, ...]
    directions: int
    loss: float = math.nan
    noise_share: float = math.nan
    curvature: float | None = None
    gain: float = 1.0
    ahead: float = 0.0
    mean_curvature: float = 0.0


class Method(ABC):
    """Turns the slopes of K directions z_k into coefficients c_k.

    The update is theta <- theta - learning_rate / K * sum_k c_k z_k.

    Attributes:
        estimator: How its slopes are measured: `two_sided`, `two_sided_with_curvature`, `one_sided` or `grouped`.
        repeats_batches: Whether it compares the losses of steps, which must then all have the same examples.
        default_learning_rate: None if the user must choose one.
        rate_range: Lowest and highest learning rate that can suit a run on all weights, or None if unknown.
    """

    estimator: ClassVar[str] = "two_sided"
    repeats_batches: ClassVar[bool] = False
    min_directions: ClassVar[int] = 1
    default_learning_rate: ClassVar[float | None] = None
    rate_range: ClassVar[tuple[float, float] | None] = None

    @abstractmethod
    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Return the coefficient of each direction in `slopes.values`, and the state after this step."""

    def rate_factor(self, gain: float) -> float:
        """Return the factor of the learning rate in a step that does the work of `gain` steps. SGD's is linear."""
        return gain

    def step_factor(self, state: State) -> float:
        """Return the factor by which the method shortens its steps because the loss has risen, or 1 if it has not."""
        return 1.0

    def found_factor(self, state: State) -> float:
        """Return the factor of the learning rate that the method has found for this model, or 1 if it seeks none."""
        return 1.0

    def check(self, step: int, slopes: Slopes) -> None:
        """Raise a `ZorayError` if the slopes lack something that the method needs."""


def total(values: Sequence[float]) -> float:
    """Sum from first to last. The built-in `sum` rounds differently since Python 3.12, and ledgers must be equal."""
    result = 0.0
    for value in values:
        result += value
    return result


def mean(values: Sequence[float]) -> float:
    """Return the mean, added up from first to last."""
    return total(values) / len(values)


def mean_square(values: Sequence[float]) -> float:
    """Return the mean of the squares, or 0 if there is no value."""
    return mean([value * value for value in values]) if values else 0.0


Schedule = Literal["linear", "cosine", "constant", "constant_with_warmup"]


def learning_rate(step: float, *, start: float, max_steps: int, schedule: Schedule, warmup: int = 0) -> float:
    """Return the learning rate of a step, as the schedulers of transformers do.

    It rises from 0 to `start` in `warmup` steps. Then `linear` and `cosine` fall to 0 at `max_steps`.
    """
    if step < warmup:
        return start * step / warmup
    left = max(0.0, (max_steps - step) / max(1, max_steps - warmup))
    if schedule == "cosine":
        return start * (1 - math.cos(math.pi * left)) / 2
    return start * left if schedule == "linear" else start
