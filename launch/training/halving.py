"""Successive halving over trials, and the paired comparison of two of them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import fmean, stdev
from typing import NamedTuple

Losses = tuple[float, ...]
"""Held-out loss of each batch of an evaluation; empty if the trial diverged."""


class Trial(NamedTuple):
    """The hyperparameters of one trial."""

    learning_rate: float
    epsilon: float


class Result(NamedTuple):
    """A trial's held-out losses after some steps."""

    trial: Trial
    losses: Losses

    @property
    def loss(self) -> float:
        """Return the mean held-out loss, or infinity if the trial diverged."""
        return fmean(self.losses) if self.losses and all(map(math.isfinite, self.losses)) else math.inf


def halve(trials: Sequence[Trial], steps: int, run: Callable[[Sequence[Trial], int], Sequence[Result]]) -> list[Result]:
    """Run all trials for a few steps, the better half for twice as many, and so on, until two have run for `steps`.

    Args:
        run: Function that trains trials up to a step, and evaluates them.

    Returns:
        The results of the last round, the best first.
    """
    rounds = max(1, math.ceil(math.log2(len(trials))))
    results: list[Result] = []
    for left in reversed(range(rounds)):
        results = sorted(run(trials, max(1, steps // 2**left)), key=lambda result: result.loss)
        trials = [result.trial for result in results[: math.ceil(len(results) / 2)]]
    return results


def compare(one: Losses, other: Losses) -> tuple[float, float]:
    """Return the mean of `other - one`, and its standard error.

    Both are losses on the same batches, so what makes a batch hard drops out of the difference.
    """
    differences = [b - a for a, b in zip(one, other, strict=True)]
    mean = fmean(differences)
    count = len(differences)
    return mean, stdev(differences) / math.sqrt(count) if count > 1 and math.isfinite(mean) else math.nan
