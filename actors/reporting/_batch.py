"""The batch of each step, how far it takes the run, and the log's line when it changes."""

from __future__ import annotations

from collections import deque
from dataclasses import replace

from actors.reporting._figures import Figures, pace_of
from actors.reporting.status import Progress, Split
from zoray._core.ledger.commits import Pace
from zoray._core.protocol.messages import StepRecord

_MOST_LINES = 5
_WITHIN_STEPS = 50
"""The log has at most 5 lines on the batch within 50 steps. A change beyond those is told later, if it lasts."""


class Batch(Figures):
    """The size of steps and the progress. The ledger has both, so a private run tells them too."""

    def __init__(self) -> None:
        self._size = 0
        self._since = 0
        self._told_size = 0
        self._told_at: deque[int] = deque(maxlen=_MOST_LINES)
        self._notes: list[str] = []

    def rewind(self, step: int, last: Pace | None, progress: Progress) -> Progress:
        """Go on from the commit before a step, and return the progress there."""
        self._size = last.size if last else 0
        self._since = step
        self._told_size = self._size
        self._told_at.clear()
        return replace(progress, done=_done(last, progress))

    def add(self, record: StepRecord, split: Split, row: dict[str, float], progress: Progress) -> Progress:
        """Add the step's size and progress, and scale its tokens, which are those of the first size."""
        pace = pace_of(record)
        row["progress"] = pace.progress if pace else record.step + 1
        row["gain"] = pace.gain if pace else 1.0
        progress = replace(progress, done=_done(pace, progress))
        if record.pacing is None:
            return progress
        first = record.pacing.first
        size = pace.size if pace else first.size
        row["tokens"] *= size / first.size
        row["batch_size"] = first.examples * size // first.size
        row["passes"] = sum(record.passes.values())
        row["examples"] = pace.examples if pace else (record.step + 1) * first.distinct_examples
        sites = sum(map(bool, record.passes))  # owners with a name
        row["sites"] = sites
        progress = replace(progress, batch_size=int(row["batch_size"]), passes=int(row["passes"]), sites=sites)
        if pace is not None:
            self._note_change(record.step, pace, self._told_size or first.size, first.examples, progress)
        return progress

    def notes(self) -> list[str]:
        """Return the line on a change of the batch, once."""
        notes = self._notes
        self._notes = []
        return notes

    def _note_change(self, step: int, pace: Pace, before: int, first_batch: int, progress: Progress) -> None:
        if pace.size != self._size:
            self._size = pace.size
            self._since = step
        is_rest_of_epoch = pace.size < before and pace.progress >= progress.max_steps
        must_wait = len(self._told_at) == _MOST_LINES and step - self._told_at[0] < _WITHIN_STEPS
        if pace.size == before or is_rest_of_epoch or must_wait:
            return
        self._told_size = pace.size
        self._told_at.append(step)
        verb = "grows" if pace.size > before else "shrinks"
        sizes = f"from {progress.batch_size * before // pace.size} to {progress.batch_size} examples"
        passes = "1 pass" if progress.passes == 1 else f"{progress.passes} passes"
        worth = f"a step now counts as about {pace.worth:.3g} steps of {first_batch}"
        self._notes.append(f"step {self._since}: the batch {verb} {sizes}{progress.scope}, in {passes}; {worth}")


def _done(pace: Pace | None, progress: Progress) -> float | None:
    return min(pace.progress, float(progress.max_steps)) if pace else None
