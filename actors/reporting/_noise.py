"""The noise scale that a run reports, and the number of replicas that it can use.

It only informs the user. The gain of a step rests on a running mean of its own, which is in the ledger
(`zoray._core.pace`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from actors.reporting._figures import RECENT, Figures
from actors.reporting.status import Progress, Split
from zoray._core.protocol.messages import StepRecord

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


class Noise(Figures):
    """The noise scale of the recent steps that have two passes or more."""

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque(maxlen=RECENT)

    def rewind(self, rows: Iterable[Mapping[str, float]]) -> None:
        """Go on from the last rows of the table of steps."""
        self._samples.clear()
        for row in rows:
            self._add_sample(row)

    def add(self, record: StepRecord, split: Split, row: dict[str, float], progress: Progress) -> Progress:
        """Add the step's share of signal, and the noise scale if it is known."""
        if record.pacing is None or record.update is None:
            return progress
        row["signal_share"] = record.update.signal_share
        self._add_sample(row)
        first = record.pacing.first
        scale = self._scale(first.least_noise_scale(progress.trainable), len(record.passes))
        replicas = scale.passes / processes_per_replica(record) if scale else 0.0
        if scale is None or (scale.is_lower_bound and replicas < 2):  # "at least 1" says nothing
            return replace(progress, noise_scale=None, useful_replicas=None, noise_is_lower_bound=False)
        examples = max(1.0, _two_digits(scale.passes * first.examples * first.pass_width / first.size))
        useful = max(1, int(_two_digits(replicas)) if scale.is_lower_bound else round(_two_digits(replicas)))
        row |= {"noise_scale": examples, "useful_replicas": useful, "noise_is_lower_bound": scale.is_lower_bound}
        return replace(
            progress, noise_scale=examples, useful_replicas=useful, noise_is_lower_bound=scale.is_lower_bound
        )

    def _add_sample(self, row: Mapping[str, float]) -> None:
        share = row.get("signal_share", math.nan)
        weight = int(row.get("passes", 0)) - 1
        if math.isfinite(share) and weight > 0:
            self._samples.append(Sample(min(1.0, max(share, -1 / weight)), weight))

    def _scale(self, least: float, data_sets: int) -> NoiseScale | None:
        """Return the noise scale in passes of one data set. A plan that knows a `least` one measures none."""
        if least and self._samples:
            return NoiseScale(least, is_lower_bound=True)
        scale = estimate(self._samples)
        return scale._replace(passes=scale.passes / max(1, data_sets)) if scale else None


def processes_per_replica(record: StepRecord) -> float:
    """Return the number of passes that a replica runs at a time: one in each of its shards."""
    return record.processes / record.replicas if record.replicas else 1.0


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")
