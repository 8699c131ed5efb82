"""The figures that a run records from step to step besides those of its commits: its curve, speed and completions."""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean, median

import numpy as np

from actors.metrics.batch_report import steps_ahead
from actors.metrics.status import RECENT, Points, Progress, Split
from actors.metrics.waiting import NO_DELAY, Delay, Waiting, mean_split, without_stalls
from actors.protocol.messages import StepRecord
from zoray.step.rollouts.statistics import CompletionSums, step_columns

_WINDOW = 10
"""Number of steps that a warning about completions rests on."""

_FIRST_STEPS = 3
"""Number of steps after which a run that has had no signal at all is warned."""

_COLLAPSED_SHARE = 0.95


class Curve:
    """Means of a noisy quantity over groups of `width` steps, for the live view of a run of any length.

    The width doubles when there are more than `limit` groups. That number must be even.
    """

    def __init__(self, limit: int = 128) -> None:
        self.limit = limit
        self.width = 1
        self._sums = np.zeros((limit, 3))  # of each group's steps, values and ones

    @classmethod
    def of(cls, values: Iterable[tuple[int, float]], limit: int = 128) -> Curve:
        """Return the curve of (step, value) pairs."""
        curve = cls(limit)
        for step, value in values:
            curve.add(step, value)
        return curve

    @property
    def points(self) -> Points:
        """Return the (mean step, mean value) of each group that has a finite value."""
        return tuple((steps / count, values / count) for steps, values, count in self._sums.tolist() if count)

    def add(self, step: int, value: float) -> None:
        """Add the value of a step; values that are not finite are ignored."""
        while step // self.width >= self.limit:
            merged = self._sums[::2] + self._sums[1::2]
            self._sums = np.concatenate([merged, np.zeros_like(merged)])
            self.width *= 2
        if math.isfinite(value):
            self._sums[step // self.width] += (step, value, 1)


class StepTimes:
    """The times of a run's recent steps."""

    def __init__(self) -> None:
        self._recent: deque[Split] = deque(maxlen=RECENT)
        self._processes: int | None = None
        self._outdated = False
        self._batch_size = 0

    def add(self, split: Split, processes: int, batch_size: int = 0) -> None:
        """Note a step, and the number of replica processes at its end.

        When that number changes, the times so far are dropped, but only after a whole step with the new number. So is
        the time of the first step, which warms the replicas up. Times of another batch are dropped at once.
        """
        changed = processes != self._processes
        if batch_size != self._batch_size or (self._outdated and not changed):
            self._recent.clear()
        self._batch_size = batch_size
        self._outdated = changed
        self._processes = processes
        self._recent.append(split)

    def usual(self) -> Split:
        """Return the mean of the recent steps, without those that have stalled."""
        return mean_split(without_stalls(self._recent))


class ShortestStep:
    """Measures `Progress.shortest_step`. A pass is compared with its replica's others, as machines may differ."""

    def __init__(self) -> None:
        self._usual: dict[str, tuple[float, int]] = {}  # each replica's mean seconds, and the passes in that mean
        self._recent: deque[float] = deque(maxlen=RECENT)

    def add(self, record: StepRecord) -> float:
        """Note a step, and return the median of the recent ones."""
        timed = [(replica, seconds) for replica, seconds in record.pass_seconds if seconds > 0]
        for replica, seconds in timed:
            mean, count = self._usual.get(replica, (0.0, 0))
            count = min(count + 1, RECENT)
            self._usual[replica] = (mean + (seconds - mean) / count, count)
        if timed:
            lengths = [seconds / self._usual[replica][0] for replica, seconds in timed]
            commit = (record.durable - record.decided) / fmean(seconds for _, seconds in timed)
            self._recent.append(max(lengths) / fmean(lengths) + commit)
        return median(self._recent) if self._recent else 0.0


class Speed:
    """The time left, and the goodput: the share of the replicas' time that went into committed passes.

    Both times are in seconds of one process, and each row has the run's totals so far. A replica counts from its
    launch, so loading a model after a fault is lost time. The clock stands while the run is stopped, and until its
    first replica has the model. `Waiting` says what of the recent loss is waiting.

    Attributes:
        next_step_seconds: Time that the next step should take, or None before a step and after the last.
    """

    def __init__(self) -> None:
        self.next_step_seconds: float | None = None
        self._step_times = StepTimes()
        self._shortest_step = ShortestStep()
        self._waiting = Waiting()
        self._first_warm_step = 0
        self._useful = 0.0
        self._total = 0.0
        self._processes = 0
        self._counted_until: float | None = None

    def begin(self, step: int, last_row: Mapping[str, float], takeover: bool, delay: Delay = NO_DELAY) -> None:
        """Start the clock. In a takeover, the replicas have waited since the last row."""
        self._waiting = Waiting(delay)
        self._first_warm_step = step + 1 + delay.steps  # the first step is slower, and so are those that overlap it
        self._total = last_row.get("replica_seconds", 0.0)
        if takeover and "time" in last_row:
            self._total += self._processes * max(0.0, time.time() - last_row["time"])
        self._counted_until = time.monotonic()

    def rewind(self, last_row: Mapping[str, float]) -> None:
        """Count the passes after this row as lost."""
        self._useful = last_row.get("useful_seconds", 0.0)

    def set_processes(self, processes: int) -> None:
        """Note the number of replica processes from now on, whether they start, work or leave."""
        self._count_time()
        self._processes = processes

    def add(self, record: StepRecord, split: Split, row: dict[str, float], progress: Progress) -> Progress:
        """Add the goodput and the speed to a step's row. Return the progress with the times that no row has."""
        self._count_time()
        self._useful += record.probe_seconds + record.apply_seconds
        row["useful_seconds"] = round(self._useful, 3)
        row["replica_seconds"] = round(self._total, 3)
        # Passes report their times in 16 bits, so the share can exceed 1.
        row["goodput"] = round(min(1.0, self._useful / self._total), 4) if self._total else 0.0
        self._step_times.add(split, record.processes, progress.batch_size)
        mean = self._step_times.usual()
        steps_per_second = 1 / mean.total if mean.total else 0.0
        row["examples_per_second"] = float(f"{progress.batch_size * steps_per_second:.4g}")
        ahead = _times_ahead(record, progress, mean.total)
        self.next_step_seconds = ahead[0][1] if ahead else None
        is_warm = record.step >= self._first_warm_step
        self._waiting.add(record, split, row, progress)
        return replace(
            progress,
            tokens_per_second=row["tokens"] * steps_per_second,
            split=mean,
            shortest_step=self._shortest_step.add(record),
            remaining=math.fsum(steps * seconds for steps, seconds in ahead) if is_warm else None,
        )

    def _count_time(self) -> None:
        if self._counted_until is not None:
            now = time.monotonic()
            self._total += self._processes * (now - self._counted_until)
            self._counted_until = now


def _times_ahead(record: StepRecord, progress: Progress, seconds: float) -> list[tuple[int, float]]:
    """Return the steps after one that took `seconds`, as pairs of their number and the time of each."""
    pacing = record.pacing
    if pacing is None or record.update is None:
        return [(progress.max_steps - record.step - 1, seconds)]
    data_sets = max(1, len(record.passes))
    workers = max(1, record.processes // data_sets)
    rounds = max(1, math.ceil(progress.passes / data_sets / workers))
    stretches = steps_ahead(pacing, record.step + 1, record.update.commit.pace, progress)
    return [(stretch.steps, seconds * math.ceil(stretch.passes / workers) / rounds) for stretch in stretches]


class Completions:
    """The statistics of sampled completions, with warnings of a run that cannot learn."""

    def __init__(self, functions: Sequence[str]) -> None:
        self._functions = functions
        self._steps: deque[list[CompletionSums]] = deque(maxlen=_WINDOW)
        self._step = 0

    def add(self, record: StepRecord, row: dict[str, float], progress: Progress) -> Progress:
        """Add the means over a step's completions, if it has any, to its row. Return the progress with them."""
        if not record.statistics:
            return progress
        self._step = record.step
        self._steps.append([CompletionSums.of(numbers) for numbers in record.statistics])
        columns = step_columns(self._steps[-1], self._functions, record.update.slopes if record.update else ())
        row |= columns
        return replace(progress, completions=columns)

    def warnings(self) -> list[str]:
        """Warn of cut completions, of equal rewards, and of a collapse. No text has a number that changes."""
        passes = [sums for step in self._steps for sums in step]
        is_full = len(self._steps) == _WINDOW
        is_start = len(self._steps) == self._step + 1 >= _FIRST_STEPS
        if not (is_full or is_start):
            return []
        texts = []
        if all(sums.cut == sums.completions > 0 for sums in passes):
            texts.append(
                "all recent completions were cut at task.max_new_tokens. Raise it, unless that is meant; with "
                "mask_truncated_completions, nothing is learned from them"
            )
        is_silent = all(sums.silent_groups == sums.groups > 0 for sums in passes)
        if is_silent and is_start:
            texts.append(
                "the run has no signal: the completions of each prompt all get the same reward. Reward what is partly "
                "right, or raise num_generations, temperature or task.max_new_tokens"
            )
        elif is_full and _commonest_share(passes) >= _COLLAPSED_SHARE:
            texts.append(
                f"the model has collapsed to one answer for all prompts, for {_WINDOW} steps. Unless that answer is "
                "always right, start again with a third of the learning_rate, a larger batch_size, or beta: 0.04"
            )
        elif is_silent:
            texts.append(
                f"for {_WINDOW} steps, the completions of each prompt have all got the same reward. If the reward is "
                "at its best, the run can stop; if not, start again with a higher temperature or a lower learning_rate"
            )
        return texts


def _commonest_share(passes: Sequence[CompletionSums]) -> float:
    repeats: dict[float, float] = defaultdict(float)
    for sums in passes:
        repeats[sums.commonest] += sums.repeats
    return max(repeats.values(), default=0) / max(1, sum(sums.completions for sums in passes))
