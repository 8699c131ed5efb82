"""How long a step of a run takes at present. The time left is estimated from it."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from statistics import fmean, median_low

RECENT = 50
"""Number of steps over which times are averaged."""

_STALL_FACTOR = 5.0
"""Multiple of the median time above which a step has waited for something, such as a new replica."""


@dataclass(frozen=True, slots=True)
class Split:
    """Mean seconds of a recent step, and what they went to (per replica). Evaluations are not part of a step."""

    total: float = 0.0
    probe: float = 0.0
    commit: float = 0.0
    wait: float = 0.0


class StepTimes:
    """The times of a run's recent steps."""

    def __init__(self) -> None:
        self._recent: deque[Split] = deque(maxlen=RECENT)
        self._processes: int | None = None
        self._outdated = False

    def add(self, split: Split, processes: int) -> None:
        """Note a step, and the number of replica processes at its end.

        When that number changes, the times so far are dropped, but only after a whole step with the new number. So is
        the time of the first step, which warms the replicas up.
        """
        changed = processes != self._processes
        if self._outdated and not changed:
            self._recent.clear()
        self._outdated = changed
        self._processes = processes
        self._recent.append(split)

    def usual(self) -> Split:
        """Return the mean of the recent steps, without those that have stalled."""
        limit = _STALL_FACTOR * median_low(split.total for split in self._recent)
        splits = [split for split in self._recent if split.total <= limit]
        return Split(
            total=fmean(split.total for split in splits),
            probe=fmean(split.probe for split in splits),
            commit=fmean(split.commit for split in splits),
            wait=fmean(split.wait for split in splits),
        )
