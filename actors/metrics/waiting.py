"""Where the time of steps goes, how much of it replicas wait, and whether a delay would shorten that."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import replace
from statistics import fmean, median_low
from typing import TYPE_CHECKING, NamedTuple

from pydantic import ValidationError

from actors.metrics.status import RECENT, Progress, Split
from actors.protocol.planner import uneven_share

if TYPE_CHECKING:
    from actors.protocol.messages import StepRecord
    from zoray.schema import RunConfig

_MUCH = 0.15
"""Share of waiting above which the user is told what would help."""

_NOTABLE = 0.05
"""Share of idle time at and above which uneven shares are reported."""

_LEAST_STEPS = 5
"""Number of steps that the share of waiting rests on, at least."""

_STALL_FACTOR = 5.0
"""Multiple of the median time above which a step has waited for something, such as a new replica."""


class Delay(NamedTuple):
    """A run's `delay`, and whether a new run with the same other keys could have one step more."""

    steps: int = 0
    can_rise: bool = False

    @classmethod
    def of(cls, config: RunConfig) -> Delay:
        try:
            config.model_validate({**config.model_dump(), "delay": config.delay + 1})
        except ValidationError:
            return cls(config.delay)
        return cls(config.delay, can_rise=True)


NO_DELAY = Delay()


class Splitter:
    """Splits the time of each step into passes, the commit and waiting. The parts add up to the total.

    With a delay, passes run before their step opens, so a long step is often followed by one of no duration. A step's
    times are therefore the means of the `delay` + 1 steps that overlap, and a commit counts only where no pass runs.
    """

    def __init__(self, delay: int = 0) -> None:
        self._delay = delay
        self._overlapping: deque[Split] = deque(maxlen=delay + 1)
        self._last_commit = math.inf
        self._carried = 0.0  # seconds of passes for which their own steps were too short

    def split(self, record: StepRecord) -> Split:
        """Return the times of the step after the last one."""
        probe = _useful_seconds(record)
        # Passes may have run beside an evaluation, before `opened`.
        total = max(record.durable - record.opened, min(probe, record.durable - self._last_commit))
        self._last_commit = record.durable
        self._overlapping.append(Split(total, probe, record.durable - record.decided))
        mean = mean_split(self._overlapping)
        owed = mean.probe + self._carried
        probe = min(owed, mean.total)
        self._carried = min(owed - probe, self._delay * mean.probe)
        commit = min(mean.commit, mean.total - probe)
        return Split(mean.total, probe, commit, mean.total - probe - commit)


def _useful_seconds(record: StepRecord) -> float:
    """Return the seconds of a step's passes and their updates, for each process."""
    return (record.probe_seconds + record.apply_seconds) / max(record.processes, 1)


def mean_split(splits: Iterable[Split]) -> Split:
    """Return the mean of each part."""
    parts = zip(*((split.total, split.probe, split.commit, split.wait) for split in splits), strict=True)
    return Split(*map(fmean, parts))


def without_stalls(splits: deque[Split]) -> list[Split]:
    """Return the steps that did not take much longer than most."""
    limit = _STALL_FACTOR * median_low(split.total for split in splits)
    return [split for split in splits if split.total <= limit]


class Waiting:
    """The share of the active replicas' time that recent plain steps did not use for committed passes.

    That is one minus their goodput. A plain step has no evaluation, snapshot, check or fault, and the replicas and the
    batch of the step before. So what is lost in it goes to stragglers, the network and the commit.
    """

    def __init__(self, delay: Delay = NO_DELAY) -> None:
        self._delay = delay
        self._recent: deque[Split] = deque(maxlen=RECENT)
        self._shape: tuple[int, int] | None = None
        self._incidents: tuple[int, ...] = ()
        self._unsettled = 0

    def add(self, record: StepRecord, split: Split, row: dict[str, float], progress: Progress) -> None:
        """Add the share and its remedy to a step's row, if they are known."""
        passes = sum(record.passes.values())
        self._note(record, split, passes)
        if len(self._recent) >= _LEAST_STEPS and (mean := mean_split(self._recent)).total:
            row["waiting"] = round(max(0.0, 1 - mean.probe / mean.total), 4)
            if row["waiting"] > _MUCH:
                row |= self._remedy(record, passes)
        follows_replicas = record.pacing is not None and record.pacing.grow == "replicas"
        can_be_uneven = not (follows_replicas or self._delay.steps) and len(record.passes) == 1
        lanes = record.replicas if progress.activations else record.processes  # a pipeline's shards share its passes
        if can_be_uneven and passes > lanes and (idle := uneven_share(passes, lanes)) >= _NOTABLE:
            row["uneven_share"] = round(idle, 4)

    def _note(self, record: StepRecord, split: Split, passes: int) -> None:
        counters = record.counters
        incidents = (counters.checks, counters.lost, counters.overdue, counters.failed, counters.rewinds)
        shape = (record.processes, passes)
        has_other_work = record.evaluation is not None or record.has_snapshot
        if shape != self._shape:
            self._recent.clear()
        if has_other_work or shape != self._shape or incidents != self._incidents:
            # Replicas have run ahead meanwhile. That shortens the next steps, and `Splitter` spreads it over as many.
            self._unsettled = 2 * self._delay.steps
        elif self._unsettled:
            self._unsettled -= 1
        else:
            # `split.probe` may have seconds of earlier steps. A guest may claim more than the overlapping steps took.
            useful = min(_useful_seconds(record), (self._delay.steps + 1) * split.total)
            self._recent.append(Split(split.total, useful))
        self._shape = shape
        self._incidents = incidents

    def _remedy(self, record: StepRecord, passes: int) -> dict[str, float]:
        """Return the columns that say what would help. No delay bridges an outage, so stalls give no advice."""
        usual = mean_split(without_stalls(self._recent))
        used = usual.probe / usual.total if usual.total else 1.0
        if 1 - used <= _MUCH or not passes:
            return {}
        if 1 - used / self._occupancy(record, passes) <= _MUCH:
            return {"lacks_passes": True}
        return {"advised_delay": self._delay.steps + 1} if self._delay.can_rise else {}

    def _occupancy(self, record: StepRecord, passes: int) -> float:
        """Return the share of the processes that can have a pass. A replica's shards run those of one step together."""
        shards = max(1, round(record.processes / max(1, record.replicas)))
        taken = shards * math.ceil(passes / shards)
        return passes / max(taken, record.processes / (self._delay.steps + 1))


def with_waiting_of(progress: Progress, row: Mapping[str, float]) -> Progress:
    """Return the progress with the share of waiting and its remedy that a row of the table of steps has, if any."""
    return replace(
        progress,
        waiting=row.get("waiting"),
        advised_delay=int(row.get("advised_delay", 0)),
        lacks_passes=bool(row.get("lacks_passes")),
        uneven_share=row.get("uneven_share", 0.0),
    )


def waiting_facts(progress: Progress) -> list[tuple[str, str]]:
    """Return the labels and values of the cost of uneven shares and of the share of waiting, where they are known."""
    rows = []
    if progress.uneven_share:
        cost = f"the passes do not divide evenly among the replicas, which idle {progress.uneven_share:.0%} of the time"
        rows.append(("uneven shares", f"{cost} at equal speeds; see `scale --grow` and `delay: 1` in docs/scaling.md"))
    if progress.waiting is None:
        return rows
    text = f"{progress.waiting:.0%} of the replicas' time in recent steps"
    if progress.advised_delay:
        text += f"; a new run with `delay: {progress.advised_delay}` would wait less (docs/scaling.md)"
    elif progress.lacks_passes:
        text += "; a step has too few passes for them (docs/scaling.md)"
    return [*rows, ("waiting", text)]


def waiting_advice(progress: Progress) -> list[tuple[str, str]]:
    """Return those of the `waiting_facts` that name a remedy."""
    has_remedy = progress.advised_delay or progress.lacks_passes
    return waiting_facts(progress if has_remedy else replace(progress, waiting=None))
