"""Estimates the noise scale that a run reports, and the number of replicas that it can use.

It only informs the user. The gain of a step rests on a running mean of its own, which is in the ledger
(`zoray._core.pacing.pace`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from actors._internal.reporting.status import RECENT
from zoray._core.schema.rules import StepShape

_LEAST_STEPS = 5
_LEAST_WEIGHT = 10
"""An estimate needs 5 steps, and 10 if they have only two passes."""

_ERRORS_FOR_ESTIMATE = 3.0
"""Standard errors by which the signal must stand out. Every step looks anew, so 2 would often be met by chance."""

_ERRORS_FOR_BOUND = 2.0


class Sample(NamedTuple):
    """A step's share of signal in a pass. Its weight is the number of its passes, less one."""

    share: float
    weight: int


class NoiseScale(NamedTuple):
    """The number of passes whose mean has as much noise as signal."""

    passes: float
    is_lower_bound: bool


def estimate(samples: Sequence[Sample]) -> NoiseScale | None:
    """Return the noise scale of some steps, a lower bound if they show no signal, or None if they are too few."""
    shares = [sample.share for sample in samples]
    weights = [sample.weight for sample in samples]
    if len(samples) < _LEAST_STEPS or sum(weights) < _LEAST_WEIGHT:
        return None
    mean = fmean(shares, weights)
    error = math.sqrt(fmean([(share - mean) ** 2 for share in shares], weights) / (len(samples) - 1))
    if mean > _ERRORS_FOR_ESTIMATE * error:
        return NoiseScale((1 - mean) / mean, is_lower_bound=False)
    # If most passes have no gradient, as with equal rewards, all shares may be 0. That is no proof of endless noise.
    highest = max(max(0.0, mean) + _ERRORS_FOR_BOUND * error, 1 / sum(weights))
    return NoiseScale((1 - highest) / highest, is_lower_bound=True)


class NoiseWindow:
    """The samples of the recent steps that have two passes or more. It begins with these rows of the table of steps."""

    def __init__(self, rows: Iterable[Mapping[str, float]] = ()) -> None:
        self._samples: deque[Sample] = deque(maxlen=RECENT)
        for row in rows:
            self.add(row)

    def add(self, row: Mapping[str, float]) -> None:
        """Add a step, by its row."""
        share = row.get("signal_share", math.nan)
        weight = int(row.get("passes", 0)) - 1
        if math.isfinite(share) and weight > 0:
            self._samples.append(Sample(min(1.0, max(share, -1 / weight)), weight))

    def columns(self, first: StepShape, trainable: int, data_sets: int, shards: float) -> dict[str, float]:
        """Return the noise scale of one data set, in examples and in replicas, or nothing while it is not known.

        Args:
            first: Shape of the run's first step.
            trainable: Number of the trained weights.
            shards: Number of passes that a replica runs at a time.
        """
        least = first.least_noise_scale(trainable)
        if least and self._samples:  # a plan that knows a least noise scale measures none
            scale = NoiseScale(least, is_lower_bound=True)
        elif measured := estimate(self._samples):
            scale = measured._replace(passes=measured.passes / max(1, data_sets))
        else:
            return {}
        if scale.is_lower_bound and scale.passes / shards < 2:  # "at least 1" says nothing
            return {}
        replicas = _two_digits(scale.passes / shards)
        return {
            "noise_scale": max(1.0, _two_digits(scale.passes * first.examples * first.pass_width / first.size)),
            "useful_replicas": max(1, int(replicas) if scale.is_lower_bound else round(replicas)),
            "noise_is_lower_bound": scale.is_lower_bound,
        }


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")
