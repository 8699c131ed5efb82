"""The paces in a ledger: the schedule that they amount to, and whether each follows from the one before."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace

from zoray.ledger.commits import Commit, Pace
from zoray.ledger.log import Ledger
from zoray.step.pacing.pace import Pacing, Signal, Stride, pace_before


def recorded_schedule(ledger: Ledger, pacing: Pacing) -> dict[int, int]:
    """Return the size from each step on at which it changed, and behind the ledger's end that of the run's schedule."""
    end = ledger.next_step
    sizes = {0: pacing.first.size, **recorded_sizes(ledger, end)}
    last = pace_before(ledger)
    if last is None or last.progress < pacing.max_steps:
        sizes |= {step: size for step, size in pacing.later_sizes if step >= end}
    elif end > 1 and end - 1 in sizes:
        # A last step that the end of the epochs has cut short needs no entry: it would be cut again.
        earlier = {step: size for step, size in sorted(sizes.items()) if step < end - 1}
        without_entry = replace(pacing, grow=None, later_sizes=tuple(earlier.items()))
        stride = without_entry.stride(end - 1, pace_before(ledger, end - 1))
        if stride.extent.size == last.size:
            sizes = earlier
    return _changes(sizes)


def recorded_sizes(ledger: Ledger, end: int) -> dict[int, int]:
    """Return the size from each step before `end` on at which it changed, from the first pace on."""
    dropped = ledger.floor.sizes if ledger.floor else {}
    return _changes(dropped | dict(_stretches(ledger, end)))


def _changes(sizes: dict[int, int]) -> dict[int, int]:
    schedule: dict[int, int] = {}
    current = 0
    for step, size in sorted(sizes.items()):
        if size != current:
            schedule[step] = current = size
    return schedule


def _stretches(ledger: Ledger, step: int) -> Iterator[tuple[int, int]]:
    """Yield the first step and the size of stretches of equal steps, from `step` back to the first pace or the floor.

    A pace's `samples` are all of steps of its own size. So a few commits are read, even of a ledger of gigabytes.
    """
    while step > ledger.floor_step and (pace := pace_before(ledger, step)):
        step = max(0, step - max(1, pace.samples))
        yield step, pace.size


def largest_recorded_size(commits: Iterable[Commit]) -> int:
    """Return the largest size in the paces of some commits, or 0 if they have none."""
    return max((commit.pace.size for commit in commits if commit.pace), default=0)


class PaceCheck:
    """Follows a ledger's commits from the first on, and finds a pace that the run cannot have recorded.

    `grow` and its limit may have changed at any step, so a step may have any size above that of the schedule.

    Args:
        data_sets: Number of data sets. Each that takes part in a step has all its passes.
        may_be_lengthened: Whether `max_steps` may have been lower during earlier steps.

    Attributes:
        last: Pace of the latest commit, if it has one.
    """

    def __init__(self, pacing: Pacing, data_sets: int = 1, may_be_lengthened: bool = False) -> None:
        self.last: Pace | None = None
        self._pacing = pacing
        self._data_sets = data_sets
        self._may_be_lengthened = may_be_lengthened

    def defect(self, commit: Commit) -> str | None:
        """Take the next commit, and return what is wrong with it, as the end of a sentence about its step."""
        last = self.last
        self.last = pace = commit.pace
        scheduled = self._pacing.scheduled(commit.step)
        if pace is None:
            is_first_size = last is None and scheduled == self._pacing.first.size
            return None if is_first_size else "records no size, although the batch has changed"
        if pace.size < 1 or self._pacing.first.size_key is None:
            return f"has the size {pace.size}, which no step of this run can have"
        if not (commit.sketches or commit.slopes) and len(commit.coefficients) != pace.size:
            return f"has the size {pace.size}, but {len(commit.coefficients)} directions"
        if pace.size < scheduled and not self._may_end_the_epochs(pace):
            return f"has the size {pace.size}, where the schedule says {scheduled}"
        return self._defect_of(pace, self._stride(commit.step, last, pace.size))

    def _defect_of(self, pace: Pace, stride: Stride) -> str | None:
        examples = stride.extent.first + stride.examples
        if pace.examples != examples:
            fault = "skips" if pace.examples > examples else "repeats"
            return f"{fault} examples: it ends at example {pace.examples}, and its size leads to {examples}"
        if pace.start != stride.start:
            return f"starts at the progress {pace.start:g}, and the step before ends at {stride.start:g}"
        if pace.start >= self._pacing.max_steps:
            return f"follows the run's end, at the progress {pace.start:g} of {self._pacing.max_steps}"
        signal = Signal(pace.signal_share, pace.samples)
        if signal != stride.signal and signal.samples != stride.signal.samples + 1:
            return "has a mean of the signal that does not continue that of the steps before"
        if pace not in self._ends(stride._replace(signal=signal)):
            return f"has the gain {pace.gain:g} and the progress {pace.progress:g}, which its size does not give"
        return None

    def _stride(self, step: int, last: Pace | None, size: int) -> Stride:
        """Return the stride of a step of this size, in a run without an end."""
        first = self._pacing.first
        last = last or Pace(first.size, step * first.distinct_examples, step - 1, step, 1.0, *Signal())
        endless = replace(self._pacing, max_steps=sys.maxsize, later_sizes=((step, size),), grow=None)
        return endless.stride(step, last)

    def _ends(self, stride: Stride) -> list[Pace]:
        """Return the paces that a stride can end with, if its signal has the step's own measurement already."""
        passes = len(self._pacing.first.resized(stride.extent.size).passes)
        return [stride.end(math.nan, present * passes) for present in range(1, self._data_sets + 1)]

    def _may_end_the_epochs(self, pace: Pace) -> bool:
        """Return whether a step may have been cut short, so that it reads no example beyond the run's end."""
        is_at_end = pace.progress == self._pacing.max_steps or (self._may_be_lengthened and pace.progress % 1 == 0)
        return self._pacing.counts_examples and is_at_end
