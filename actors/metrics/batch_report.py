"""The report of a run's batch: its size, the progress that it makes, the steps that are left, and what growth costs.

A fixed batch is a schedule with one entry, and is reported in the same way. The journal feeds `Growth` with each step.
The commands print the functions at the end, for a live run and for a stored one.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from actors.metrics.noise import NoiseWindow, describe_noise, in_examples, useful_size_after
from actors.metrics.status import Progress
from zoray.ledger.commits import Pace
from zoray.plurals import counted
from zoray.schema.plan import Plan
from zoray.step.pacing.pace import Pacing, progress_at

if TYPE_CHECKING:
    from actors.protocol.messages import StepRecord

_MOST_LINES = 5
_WITHIN_STEPS = 50
"""The log has at most 5 lines on the batch within 50 steps. A change beyond those is logged later, if it lasts."""

_POOR_YIELD = 2 / 3
"""Ratio of a step's gain to its growth, below which a run that counts examples is warned."""

_GOOD_YIELD = 0.8
"""The same ratio for the batch that such a run is advised to have."""

_FEW_STEPS = ((8, 2), (32, 5))
"""Numbers of steps below which a run is warned, if each stands for at least 2 or 5 steps of the first size."""

_ENOUGH_STEPS = 20
"""Least number of steps that the advised batch leaves a run."""

_MUCH_OF_THE_RUN = 0.25
"""Share of a run that must still be ahead for few steps to matter."""


class Growth:
    """Follows the batch from step to step.

    Args:
        measures_noise: Whether to report the noise scale. A private run reports only what its ledger has.

    Attributes:
        train_size: Number of training examples, or 0 if it is not known or not told.
    """

    def __init__(self, measures_noise: bool) -> None:
        self.train_size = 0
        self._measures_noise = measures_noise
        self._noise = NoiseWindow()
        self._size = 0
        self._size_since = 0
        self._logged_size = 0
        self._logged_at: deque[int] = deque(maxlen=_MOST_LINES)
        self._has_warned_of_yield = False
        self._has_warned_of_steps = False

    def rewind(self, step: int, last: Pace | None, rows: Iterable[Mapping[str, float]]) -> None:
        """Go on at `step`, after a commit with the pace `last`, and after these last rows of the table of steps."""
        self._size = last.size if last else 0
        self._size_since = step
        self._logged_size = self._size
        self._logged_at.clear()
        self._noise = NoiseWindow(rows)

    def add(self, record: StepRecord, row: dict[str, float], progress: Progress) -> Progress:
        """Add a committed step's batch, progress and noise scale to its row, and return the progress with them."""
        assert record.update is not None
        recorded = record.update.commit.pace
        progress = with_pace(progress, recorded)
        row["progress"] = progress_at(record.step + 1, recorded)
        row["gain"] = recorded.gain if recorded else 1.0
        if record.pacing is None:
            return progress
        first = record.pacing.first
        size = recorded.size if recorded else first.size
        row["tokens"] *= size / first.size  # the journal has counted those of the first size
        row["batch_size"] = first.examples * size // first.size
        shape = first if size == first.size else first.resized(size)
        row["distinct_examples"] = min(shape.distinct_examples, self.train_size or shape.distinct_examples)
        row["forwards"] = _forwards(shape)
        row["passes"] = sum(record.passes.values())
        row["examples"] = recorded.examples if recorded else (record.step + 1) * first.distinct_examples
        row["sites"] = sum(map(bool, record.passes))  # owners with a name
        if self._measures_noise:
            row["signal_share"] = record.update.signal_share  # SPSA's is assumed, so no advice follows from it
        if self._measures_noise and first.measures_noise:
            self._noise.add(row)
            row |= self._noise.columns(first, len(record.passes), _shards(record))
            if useful_size := useful_size_after(record.pacing, row, progress.useful_batch_size):
                row["useful_batch_size"] = useful_size
        if record.pacing.grow and record.pacing.max_batch_size is None:
            limit = record.pacing.limit(row["progress"], size)
            row["batch_limit"] = first.examples * max(size, limit.size) // first.size
            row["is_limited_by_noise"] = limit.is_by_noise
        return with_batch_of(progress, row)

    def remarks(self, record: StepRecord, progress: Progress) -> tuple[list[str], list[str]]:
        """Return the lines for the log and the warnings that a step gives rise to. `progress` is that of `add`."""
        pace = record.update.commit.pace if record.update else None
        if pace is None or record.pacing is None:
            return [], []
        has_grown = pace.size > self._size
        if pace.size != self._size:
            self._size = pace.size
            self._size_since = record.step
        lines = list(self._change(record.step, record.pacing, pace, progress))
        has_limited_itself = record.pacing.max_batch_size is None and pace.size > record.pacing.scheduled(record.step)
        if pace.size <= record.pacing.first.size or has_limited_itself:
            return lines, []
        warnings = []  # each is given once: its numbers change from step to step, so the journal would repeat it
        if not self._has_warned_of_yield and (text := _poor_yield(record, record.pacing, pace, progress)):
            self._has_warned_of_yield = True
            warnings.append(text)
        if not self._has_warned_of_steps and has_grown and (text := _few_steps(record, record.pacing, pace, progress)):
            self._has_warned_of_steps = True
            warnings.append(text)
        return lines, warnings

    def _change(self, step: int, pacing: Pacing, pace: Pace, progress: Progress) -> Iterator[str]:
        """Yield a line for the log if the batch differs from the one that was logged last."""
        before = self._logged_size or pacing.first.size
        is_rest_of_epoch = pace.size < before and pace.progress >= progress.max_steps
        must_wait = len(self._logged_at) == _MOST_LINES and step - self._logged_at[0] < _WITHIN_STEPS
        if pace.size == before or is_rest_of_epoch or must_wait:
            return
        self._logged_size = pace.size
        self._logged_at.append(step)
        verb = "grows" if pace.size > before else "shrinks"
        unit, per_unit = batch_unit(pacing.first)
        batch = progress.batch_size // per_unit
        sizes = f"from {batch * before // pace.size:,} to {counted(batch, unit)}{progress.scope}"
        gain = f"{pace.worth:.3g}"
        steps = "1 step" if gain == "1" else f"{gain} steps"
        worth = f"a step now counts as about {steps} of {counted(pacing.first.examples // per_unit, unit)}"
        yield f"after step {self._size_since}: the batch {verb} {sizes}, in {counted(progress.passes, 'pass')}; {worth}"


def with_pace(progress: Progress, last: Pace | None) -> Progress:
    """Return the progress with the value of `done` after a commit that has the pace `last`."""
    return replace(progress, done=min(last.progress, float(progress.max_steps)) if last else None)


def with_batch_of(progress: Progress, row: Mapping[str, float]) -> Progress:
    """Return the progress with the batch and the noise scale that a row of the table of steps has, if any."""
    return replace(
        progress,
        batch_size=int(row.get("batch_size", 0)),
        distinct_examples=int(row.get("distinct_examples", 0)),
        forwards=int(row.get("forwards", 0)),
        passes=int(row.get("passes", 0)),
        examples_per_second=row.get("examples_per_second", 0.0),
        noise_scale=row.get("noise_scale"),
        useful_replicas=_whole(row.get("useful_replicas")),
        least_useful_replicas=_whole(row.get("least_useful_replicas")),
        most_useful_replicas=_whole(row.get("most_useful_replicas")),
        useful_batch_size=int(row.get("useful_batch_size", 0)),
        batch_limit=int(row.get("batch_limit", 0)),
        is_limited_by_noise=bool(row.get("is_limited_by_noise")),
        noise_is_lower_bound=bool(row.get("noise_is_lower_bound")),
        sites=int(row.get("sites", 0)),
    )


def _whole(number: float | None) -> int | None:
    return None if number is None else int(number)


def _forwards(shape: Plan) -> int:
    """Return how many losses of single examples a step of SPSA computes, or 0 for backprop."""
    of_direction = min(2, shape.perturbed_forwards // shape.pass_width)
    for_curvature = shape.perturbed_forwards - of_direction * shape.pass_width
    return of_direction * shape.examples + for_curvature * shape.rows


def _shards(record: StepRecord) -> float:
    """Return the mean number of a replica's processes. Each of them runs one pass at a time."""
    return record.processes / record.replicas if record.replicas else 1.0


# The steps ahead.


class Stretch(NamedTuple):
    """A number of steps of one size, and the passes of each on one data set."""

    steps: int
    passes: int


def steps_ahead(pacing: Pacing, step: int, last: Pace | None, progress: Progress, grown: int = 0) -> list[Stretch]:
    """Return the steps from `step` to the run's end, if the replicas and the noise scale stay as they are.

    Args:
        last: Pace of the commit before.
        grown: Size to which `grow` has raised the batch. By default, that of the commit before.
    """
    first = pacing.first
    if not grown and pacing.grow and last and last.size > pacing.scheduled(step - 1):
        grown = last.size

    def worth(size: int) -> float:
        if last is not None and size == last.size:
            return last.worth
        if size == first.size:
            return 1.0
        if pacing.counts_examples:
            return first.resized(size).distinct_examples / first.distinct_examples
        if not first.measures_noise:
            return _expected_gain(first.size, size, pacing.assumed_noise_scale) if pacing.assumed_noise_scale else 1.0
        return _expected_gain(first.examples, size / first.size * first.examples, _known_noise(progress))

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
        stretches.append(Stretch(steps, math.ceil(size / first.pass_width)))
        left -= steps * worth(size)
    return stretches


def _known_noise(progress: Progress) -> float:
    """Return the noise scale in examples. Without an estimate it is infinite, so that a larger batch loses nothing."""
    return math.inf if progress.noise_scale is None or progress.noise_is_lower_bound else progress.noise_scale


def _expected_gain(first: float, batch: float, noise_scale: float) -> float:
    """Return how many steps of `first` examples learn as much as one step of `batch` examples."""
    return (1 / noise_scale + 1 / first) / (1 / noise_scale + 1 / batch)


# What a grown batch costs. Each function returns a warning, or an empty text.


def _poor_yield(record: StepRecord, pacing: Pacing, pace: Pace, progress: Progress) -> str:
    """Warn if a step learns much less than its examples would in steps of the first size."""
    if pace.progress >= pacing.max_steps:
        return ""
    noise = _known_noise(progress)
    first = pacing.first.examples
    batch = progress.batch_size
    growth = batch / first
    gain = _expected_gain(first, batch, noise)
    facts = (
        f"step {record.step + 1}: the critical batch size (noise scale) is about {in_examples(noise)}, so a step of "
        f"{in_examples(batch)} is predicted to learn as much as {gain:.1f} steps of {first}, not {growth:.3g}"
    )
    if pacing.counts_examples and gain < _POOR_YIELD * growth:
        advice = _advice(record, pacing, pace, (first + noise) / _GOOD_YIELD - noise)
        return f"{facts}. This run ends after its epochs, so it will have learned less. To lose little, {advice}"
    if not pacing.counts_examples and batch > noise:
        speed = _expected_gain(batch, 2 * batch, noise)
        further = f"Further replicas buy little: twice the batch would be {speed:.2f} times as fast"
        return f"{facts}. {further}. To pay less, {_advice(record, pacing, pace, noise)}"
    return ""


def _few_steps(record: StepRecord, pacing: Pacing, pace: Pace, progress: Progress) -> str:
    """Warn if the batch leaves only a handful of steps for much of the run."""
    left = pacing.max_steps - pace.start
    steps = 1 + sum(stretch.steps for stretch in steps_ahead(pacing, record.step + 1, pace, progress))
    is_few = any(steps < limit and left >= factor * steps for limit, factor in _FEW_STEPS)
    if not is_few or left < _MUCH_OF_THE_RUN * pacing.max_steps:
        return ""
    advice = _advice(record, pacing, pace, pacing.first.examples * left / max(_ENOUGH_STEPS, 2 * steps))
    unit, per_unit = batch_unit(pacing.first)
    return (
        f"step {record.step + 1}: with {counted(progress.batch_size // per_unit, unit)} in a step, the run has only "
        f"about {counted(steps, 'step')} left, in place of {left:.0f}. With so few updates it learns less, even from "
        f"larger batches. For more steps, {advice}"
    )


def _advice(record: StepRecord, pacing: Pacing, pace: Pace, examples: float) -> str:
    """Say how to keep the batch within a number of examples, in whole passes and not below the first size."""
    first = pacing.first
    per_pass = first.examples * first.pass_width // first.size
    batch = max(first.examples, int(examples / per_pass) * per_pass)
    if pace.size <= pacing.scheduled(record.step):
        return f"keep the schedule of {first.size_key} within {batch * first.size // first.examples} in a new run"
    limit = f"stop and resume the run with max_batch_size={batch}"
    if pacing.grow != "replicas":
        return limit
    replicas = max(1, int(batch / per_pass / _shards(record)))
    return f"scale the run to {counted(replicas, 'replica')}, or {limit}"


# What the commands print.


def batch_unit(shape: Plan) -> tuple[str, int]:
    """Return the unit in which messages give the size of a growing batch, and the number of examples in one unit.

    If directions share examples, `shape.examples` would contradict the distinct examples that the status shows.
    """
    if shape.size_key == "directions" and shape.distinct_examples != shape.examples:
        return "direction", shape.examples // shape.size
    return "example", 1


def batch_facts(progress: Progress) -> list[tuple[str, str]]:
    """Return the label and value of the last step's batch, its limit and the noise scale, where they are known."""
    rows = []
    if progress.batch_size:
        noun = "example" if progress.step_examples == progress.batch_size else "distinct example"
        examples = counted(progress.step_examples, noun) + progress.scope
        rows.append(("batch", f"{examples}, in {counted(progress.passes, 'pass')}{describe_speed(progress, '; ')}"))
    if progress.forwards:
        speed = _per_second(progress.forwards, progress, "; {}/s")
        rows.append(("forwards", f"{progress.forwards:,} a step, each of one example at perturbed weights{speed}"))
    if progress.batch_limit:
        size = counted(progress.batch_limit, "example")
        if progress.step_examples != progress.batch_size:  # directions share examples, which the limit counts for each
            passes = progress.passes // (progress.sites or 1)
            size = counted(passes * progress.batch_limit // progress.batch_size, "pass")
        limit = describe_limit(size + progress.scope, progress.is_limited_by_noise)
        rows.append(("batch limit", f"{limit}; max_batch_size sets another limit"))
    if noise := describe_noise(progress):
        rows.append(("scaling", noise))
    return rows


def describe_speed(progress: Progress, separator: str) -> str:
    """Return the separator and the distinct examples per second. The text is empty while they are not known."""
    return _per_second(progress.step_examples, progress, separator + "{} examples/s")


def _per_second(per_step: int, progress: Progress, template: str) -> str:
    speed = float(f"{per_step * progress.steps_per_second:.4g}")
    return template.format(f"{speed:{',.0f' if speed >= 100 else '.3g'}}") if speed else ""


def describe_growth(grow: str | None) -> str:
    """Return the end of a line on the replicas, which says what the batch follows. It is empty without `grow`."""
    return f"; the batch follows the {grow}" if grow else ""


def describe_limit(size: str, is_by_noise: bool) -> str:
    """Say at which size, in words, a batch stops growing by itself, and why."""
    why = "learn too little from its further examples" if is_by_noise else "leave the run too few steps"
    cause = "by the noise scale, " * is_by_noise
    return f"growth stops at {size}, because {cause}a larger batch would {why}"
