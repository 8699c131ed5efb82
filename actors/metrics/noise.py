"""The gradient's noise scale in a run's recent steps, and how many replicas the run can use by it.

It informs the user, and limits a batch that follows the replicas. A step's gain rests on a running mean of its own, in
the ledger.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from actors.metrics.status import RECENT, Progress
from zoray.plurals import counted
from zoray.schema.plan import Plan
from zoray.step.pacing.pace import Pacing

_LEAST_STEPS = 5
_LEAST_WEIGHT = 10
"""An estimate needs 5 steps, and 10 if they have only two passes."""

_ERRORS_FOR_ESTIMATE = 3.0
"""Standard errors by which the signal must stand out. Every step looks anew, so 2 would often be met by chance."""

_ERRORS_FOR_BOUND = 2.0

_STEADY = 1.5
"""Ratio of the ends of an estimate's range up to which the status gives one number."""

_SETTLING_STEPS = 30
"""Steps at a run's start in which the noise scale rises so fast that the status gives no estimate."""

_CLEAR_CHANGE = 1.25
"""Factor by which the noise scale's limit must have moved before a batch follows it."""

_COUNTLESS = 2000
"""Number of useful replicas at and above which no number is given."""


class Sample(NamedTuple):
    """A step's share of signal in a pass. Its weight is the number of its passes, less one."""

    share: float
    weight: int


class NoiseScale(NamedTuple):
    """The number of passes whose mean has as much noise as signal.

    Attributes:
        least, most: The range of an estimate. It covers two standard errors, and the earlier and the later steps alone.
    """

    passes: float
    is_lower_bound: bool
    least: float = 0.0
    most: float = math.inf


def estimate(samples: Sequence[Sample]) -> NoiseScale | None:
    """Return the noise scale of some steps, a lower bound if they show no signal, or None if they are too few."""
    shares = [sample.share for sample in samples]
    weights = [sample.weight for sample in samples]
    if len(samples) < _LEAST_STEPS or sum(weights) < _LEAST_WEIGHT:
        return None
    mean = fmean(shares, weights)
    error = math.sqrt(fmean([(share - mean) ** 2 for share in shares], weights) / (len(samples) - 1))
    if mean > _ERRORS_FOR_ESTIMATE * error:
        half = len(samples) // 2
        plausible = [mean - _ERRORS_FOR_BOUND * error, mean + _ERRORS_FOR_BOUND * error]
        plausible += [fmean(shares[part], weights[part]) for part in (slice(half), slice(half, None))]
        return NoiseScale(_passes(mean), False, _passes(max(plausible)), _passes(max(min(plausible), error)))
    # If most passes have no gradient, as with equal rewards, all shares may be 0. That is no proof of endless noise.
    highest = max(max(0.0, mean) + _ERRORS_FOR_BOUND * error, 1 / sum(weights))
    return NoiseScale(_passes(highest), is_lower_bound=True)


def _passes(share: float) -> float:
    return (1 - share) / share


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

    def columns(self, first: Plan, data_sets: int, shards: float) -> dict[str, float]:
        """Return the noise scale of one data set, in examples and in replicas, or nothing while it is not known.

        Args:
            first: Shape of the run's first step.
            shards: Number of passes that a replica runs at a time.
        """
        measured = estimate(self._samples)
        if measured is None:
            return {}
        scale = measured._replace(passes=measured.passes / max(1, data_sets))
        if scale.is_lower_bound and scale.passes / shards < 2:  # "at least 1" says nothing
            return {}
        replicas = _two_digits(scale.passes / shards)
        columns = {
            "noise_scale": max(1.0, _two_digits(scale.passes * first.examples * first.pass_width / first.size)),
            "useful_replicas": max(1, int(replicas) if scale.is_lower_bound else round(replicas)),
            "noise_is_lower_bound": scale.is_lower_bound,
        }
        if not scale.is_lower_bound:
            per_replica = max(1, data_sets) * shards
            least, most = (max(1, round(_two_digits(end / per_replica))) for end in (scale.least, scale.most))
            if most > _STEADY * least:
                columns |= {"least_useful_replicas": least, "most_useful_replicas": most}
        return columns


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")


def useful_size_after(pacing: Pacing, row: Mapping[str, float], before: int) -> int:
    """Return `Pacing.useful_size` after a step. It stays unless it is clearly wrong, so that the batch is steady."""
    if "noise_scale" not in row:
        return before
    size = pacing.within_noise(row["noise_scale"])
    has_fallen = size * _CLEAR_CHANGE <= before and not row["noise_is_lower_bound"]
    return size if has_fallen or size >= _CLEAR_CHANGE * before else before


def in_examples(estimate: float) -> str:
    """Return "1 example" or "1,200 examples"."""
    number = f"{estimate:,.0f}"
    return "1 example" if number == "1" else f"{number} examples"


def describe_noise(progress: Progress) -> str:
    """Say how many replicas a run can use, by its noise scale. The text is empty while that is not known."""
    replicas = progress.useful_replicas
    if replicas is None or progress.noise_scale is None:
        return ""
    if replicas >= _COUNTLESS:
        scale = f"its critical batch size (noise scale) is too large to limit the replicas{progress.scope}"
        return f"{scale}, but a larger batch means fewer steps"
    if not progress.noise_is_lower_bound and progress.step < _SETTLING_STEPS:
        return ""
    about = "at least" if progress.noise_is_lower_bound else "about"
    scale = f"its critical batch size (noise scale) is {about} {in_examples(progress.noise_scale)}"
    if progress.least_useful_replicas and progress.most_useful_replicas:
        some = f"{progress.least_useful_replicas:,} to {counted(progress.most_useful_replicas, 'replica')}"
        return f"this run can use {some}{progress.scope}: {scale}, but not steady"
    return f"this run can use {about} {counted(replicas, 'replica')}{progress.scope}: {scale}"
