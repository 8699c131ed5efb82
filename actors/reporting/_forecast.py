"""The steps that a run has left, by its progress and its schedule."""

from __future__ import annotations

import math
from typing import NamedTuple

from actors.reporting.status import Progress
from zoray._core.ledger.commits import Pace
from zoray._core.pace import Pacing, progress_at


class Stretch(NamedTuple):
    """A number of steps of one size, and the passes of each on one data set."""

    steps: int
    passes: int


def expected_gain(first: float, batch: float, noise_scale: float) -> float:
    """Return how many steps of `first` examples learn as much as one of `batch`."""
    return (1 + noise_scale / first) / (1 + noise_scale / batch)


def steps_ahead(pacing: Pacing, step: int, last: Pace | None, progress: Progress, grown: int = 0) -> list[Stretch]:
    """Return the steps from `step` to the run's end, if the replicas and the noise scale stay as they are.

    Args:
        last: Pace of the commit before.
        grown: Size to which `grow` has raised the batch. By default, that of the commit before.
    """
    first_size = pacing.first.size
    first_batch = pacing.first.examples
    pass_width = pacing.first.pass_width
    if not grown and pacing.grow and last and last.size > pacing.scheduled(step - 1):
        grown = last.size

    def worth(size: int) -> float:
        if last is not None and size == last.size:
            return last.worth
        if size == first_size:
            return 1.0
        if pacing.counts_examples:
            return pacing.first.resized(size).distinct_examples / pacing.first.distinct_examples
        growth = size / first_size
        if progress.noise_scale is None or progress.noise_is_lower_bound:
            return growth
        return expected_gain(first_batch, growth * first_batch, progress.noise_scale)

    later = [(start, size) for start, size in pacing.later_sizes if start > step]
    ends = [*(start for start, _ in later), math.inf]
    left = pacing.max_steps - progress_at(step, last)
    stretches = []
    for (start, scheduled), end in zip([(step, pacing.scheduled(step)), *later], ends, strict=True):
        size = max(scheduled, grown)
        needed = math.ceil(round(left / worth(size), 6))  # 3.0000001 steps are 3
        if needed <= 0:
            break
        steps = int(min(needed, end - start))
        stretches.append(Stretch(steps, math.ceil(size / pass_width)))
        left -= steps * worth(size)
    return stretches
