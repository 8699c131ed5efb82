"""Warnings of what a grown batch costs: less learned, replicas that buy little, or too few steps."""

from __future__ import annotations

from actors.reporting._figures import Figures, pace_of
from actors.reporting._forecast import expected_gain, steps_ahead
from actors.reporting._noise import processes_per_replica
from actors.reporting.status import Progress, Split
from zoray._core.ledger.commits import Pace
from zoray._core.pace import Pacing
from zoray._core.protocol.messages import StepRecord

_POOR_YIELD = 2 / 3
"""Gain of a step over its growth, below which a run that counts examples is warned."""

_GOOD_YIELD = 0.8
"""The same ratio for the batch that such a run is advised to have."""

_FEW_STEPS = ((8, 2), (32, 5))
"""Numbers of steps below which a run is warned, if each stands for at least 2 or 5 steps of the first size."""

_ENOUGH_STEPS = 20
"""Least number of steps that the advised batch leaves a run."""

_MUCH_OF_THE_RUN = 0.25
"""Share of a run that must still be ahead for few steps to matter."""


class Price(Figures):
    """Warns once of each cost. It reads the progress after `Batch` and `Noise`, and adds no column."""

    def __init__(self) -> None:
        self._size = 0
        self._has_told_yield = False
        self._has_told_steps = False
        self._warnings: list[str] = []

    def rewind(self, last: Pace | None) -> None:
        """Go on from a commit with this pace."""
        self._size = last.size if last else 0

    def add(self, record: StepRecord, split: Split, row: dict[str, float], progress: Progress) -> Progress:
        """Look at a step that is larger than the first."""
        pace = pace_of(record)
        pacing = record.pacing
        before = self._size
        self._size = pace.size if pace else 0
        if pace is None or pacing is None or pace.size <= pacing.first.size:
            return progress
        if not self._has_told_yield and (text := _poor_yield(record, pacing, pace, progress)):
            self._has_told_yield = True
            self._warnings.append(text)
        if not self._has_told_steps and pace.size > before and (text := _few_steps(record, pacing, pace, progress)):
            self._has_told_steps = True
            self._warnings.append(text)
        return progress

    def warnings(self) -> list[str]:
        """Return the new warnings. Their numbers change from step to step, so the journal would repeat them."""
        texts = self._warnings
        self._warnings = []
        return texts


def _poor_yield(record: StepRecord, pacing: Pacing, pace: Pace, progress: Progress) -> str | None:
    noise = progress.noise_scale
    if noise is None or progress.noise_is_lower_bound or pace.progress >= pacing.max_steps:
        return None
    first = pacing.first.examples
    batch = progress.batch_size
    growth = batch / first
    gain = expected_gain(first, batch, noise)
    facts = (
        f"step {record.step}: the noise scale is about {noise:,.0f} examples, so a step of {batch} learns as much as "
        f"{gain:.1f} steps of {first}, not {growth:.3g}"
    )
    if pacing.counts_examples and gain < _POOR_YIELD * growth:
        advice = _advice(record, pacing, pace, (first + noise) / _GOOD_YIELD - noise)
        return f"{facts}. This run ends after its epochs, so it will have learned less. To lose little, {advice}"
    if not pacing.counts_examples and batch > noise:
        speed = expected_gain(batch, 2 * batch, noise)
        further = f"Further replicas buy little: twice the batch would be {speed:.2f} times as fast"
        return f"{facts}. {further}. To pay less, {_advice(record, pacing, pace, noise)}"
    return None


def _few_steps(record: StepRecord, pacing: Pacing, pace: Pace, progress: Progress) -> str | None:
    left = pacing.max_steps - pace.start
    steps = 1 + sum(stretch.steps for stretch in steps_ahead(pacing, record.step + 1, pace, progress))
    is_few = any(steps < limit and left >= factor * steps for limit, factor in _FEW_STEPS)
    if not is_few or left < _MUCH_OF_THE_RUN * pacing.max_steps:
        return None
    count = "1 step" if steps == 1 else f"{steps} steps"
    advice = _advice(record, pacing, pace, pacing.first.examples * left / max(_ENOUGH_STEPS, 2 * steps))
    return (
        f"step {record.step}: with {progress.batch_size} examples in a step, the run has only about {count} left, in "
        f"place of {left:.0f}. So few updates learn less, however exact they are. For more, {advice}"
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
    replicas = max(1, int(batch / per_pass / processes_per_replica(record)))
    noun = "replica" if replicas == 1 else "replicas"
    return f"scale the run to {replicas} {noun}, or {limit}"
