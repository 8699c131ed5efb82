"""The size of each step, and how far that step takes the run. A fixed batch is a schedule with one entry.

A pass keeps its size, and so its bits. What changes is the number of passes in a step. Its size, which is `batch_size`
or `directions`, comes from the run file's schedule, from the replicas at work, or from the gradient's noise. From the
first change on, each commit records a `Pace`, and that is all the state there is.

Progress is counted in steps of the first size. With the noise scale N (McCandlish et al. 2018), a step of size B does
the work of (1 + N / B0) / (1 + N / B) steps of size B0. That is the gain of AdaScale (Johnson et al. 2020). It depends
only on the steps since the size last changed, so a schedule of the same sizes gives the same weights.

Without `max_batch_size`, growth limits itself (`Pacing.limit`): by the noise scale, and by the steps that it leaves.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from zoray.ledger.commits import Pace, float32
from zoray.schema.batch_schedule import Grow
from zoray.schema.plan import Extent, Plan

if TYPE_CHECKING:
    from zoray.ledger.log import Ledger
    from zoray.schema import RunConfig

_LEAST_WEIGHT = 0.05
"""Weight of a step in the running mean of the signal's share, once that has 20 steps."""

_SAMPLES_BEFORE_DOUBLING = 10
"""Steps of one size after which `grow: noise` trusts their noise scale."""

_STEPS_AFTER_GROWTH = 20
"""Least number of steps that must remain when a batch grows. Fewer updates learn less, however exact they are."""

_STEPS_OF_A_RUN = 150
"""Least number of steps that a whole run would have at the batch to which growth limits itself."""

_YIELD_OF_EPOCHS = 0.8
_YIELD_OF_PROGRESS = 0.5
"""Least ratio of a step's gain to its growth. A run of epochs learns that much less; any other reads more examples."""


class Limit(NamedTuple):
    """The size at which growth stops, and whether the noise scale sets it, and not the number of steps."""

    size: int
    is_by_noise: bool = False


class Signal(NamedTuple):
    """A running mean of the share of signal in the squared norm of a pass's gradient. The rest is noise."""

    share: float = 0.0
    samples: int = 0

    def plus(self, share: float, passes: int) -> Signal:
        """Return the mean with one more step. A share of NaN was not measured, and one below 0 is chance."""
        if math.isnan(share) or passes < 2:
            return self
        sample = min(1.0, max(share, -1 / (passes - 1)))
        weight = max(_LEAST_WEIGHT, 1 / (self.samples + 1))
        return Signal(float32((1 - weight) * self.share + weight * sample), self.samples + 1)

    @property
    def noise_scale(self) -> float:
        """Return the number of passes whose mean has as much noise as signal."""
        return (1 - self.share) / self.share if self.share > 0 else math.inf

    def gain(self, passes: int, growth: float) -> float:
        """Return the worth of a step of `passes` passes, in steps that are smaller by the factor `growth`."""
        signal = max(0.0, self.share)
        noise = (1 - signal) / passes
        return (signal + noise * growth) / (signal + noise)


class Stride(NamedTuple):
    """A step before its results are in. With the defaults, it counts as one step, and its commit has no pace.

    Attributes:
        start: Progress before the step.
        ahead: That progress, less the number of earlier steps.
        examples: Number of examples that it reads.
        growth: Its size, or in a run that counts examples their number, as a multiple of the first.
        signal: Running mean over the steps of this size before it.
        examples_per_step: The examples that count as one step of progress, or None if the gain counts.
        is_recorded: Whether commits and requests tell the size: from its first change on, or with `grow: noise`.
    """

    extent: Extent = Extent(0, 0)
    start: float = 0.0
    ahead: float = 0.0
    examples: int = 0
    growth: float = 1.0
    signal: Signal = Signal()
    examples_per_step: int | None = None
    is_recorded: bool = False

    @property
    def sent_extent(self) -> Extent | None:
        """Return the extent that a request carries. Without one, a replica goes by the run file."""
        return self.extent if self.is_recorded else None

    def recorded(self, pace: Pace) -> Pace | None:
        """Return the pace that the step's commit carries."""
        return pace if self.is_recorded else None

    def end(self, signal_share: float, passes: int) -> Pace:
        """Return the step's record, from the share of signal that its passes have measured."""
        signal = self.signal.plus(signal_share, passes)
        gain = float32(signal.gain(passes, self.growth))
        examples = self.extent.first + self.examples
        progress = examples / self.examples_per_step if self.examples_per_step else self.start + gain
        return Pace(self.extent.size, examples, self.start, progress, gain, *signal)

    def furthest(self, passes: int) -> float:
        """Return the most progress that the run can have made after this step."""
        return max(self.end(share, passes).progress for share in (-1.0, 1.0))


@dataclass(frozen=True)
class Pacing:
    """Decides the size of each step.

    Attributes:
        first: Shape of the first step.
        later_sizes: The schedule after step 0, as ascending pairs of a step and the size from there on.
        grow, max_batch_size: As in the configuration. A step is never smaller than the schedule says.
        counts_examples: Whether the run ends after a number of examples, whatever larger steps gain.
        assumed_noise_scale: Size with as much noise as signal, in a run that does not measure it.
        useful_size: What `within_noise` gives for the noise scale that the run has measured, or 0 before it has.
    """

    first: Plan
    max_steps: int
    later_sizes: tuple[tuple[int, int], ...] = ()
    grow: Grow | None = None
    max_batch_size: int | None = None
    counts_examples: bool = False
    assumed_noise_scale: float = math.inf
    useful_size: int = 0

    @classmethod
    def of(cls, config: RunConfig) -> Pacing:
        """Return the pacing of a run."""
        return cls(
            first=config.plan,
            max_steps=config.max_steps,
            later_sizes=config.later_sizes,
            grow=config.grow,
            max_batch_size=config.max_batch_size,
            counts_examples=config.counts_examples,
            assumed_noise_scale=config.assumed_noise_scale,
        )

    def stride(self, step: int, last: Pace | None, workers: int = 1, reached: int = 0) -> Stride:
        """Return a step's stride.

        Args:
            last: Pace of the commit before, if it has one.
            workers: Number of processes that run passes of one data set.
            reached: Size of the steps before `last`, which the end of the epochs may have cut short before a resume.
        """
        start = progress_at(step, last)
        examples = last.examples if last else step * self.first.distinct_examples
        is_over = start >= self.max_steps
        size = 0 if is_over else self._within_the_epochs(self._size(step, last, workers, reached), examples)
        if last is None and (is_over or (size == self.first.size and self.grow != "noise")):
            return Stride(Extent(size, examples), start, examples=self.first.distinct_examples)
        read = self.first.resized(size).distinct_examples if size else 0
        return Stride(
            extent=Extent(size, examples),
            start=start,
            ahead=start - step,
            examples=read,
            # More directions on one sample do not shorten a run of epochs, so they must not lengthen its steps.
            growth=read / self.first.distinct_examples if self.counts_examples else size / self.first.size,
            signal=Signal(last.signal_share, last.samples) if last and last.size == size else Signal(),
            examples_per_step=self.first.distinct_examples if self.counts_examples else None,
            is_recorded=True,
        )

    def sizes_without_signal(self) -> Iterator[int]:
        """Yield the size of each step of a run with one worker, whose steps measure no signal."""
        pace: Pace | None = None
        step = 0
        while (stride := self.stride(step, pace)).start < self.max_steps:
            yield stride.extent.size
            pace = stride.recorded(stride.end(math.nan, 1))
            step += 1

    def most_passes(self, step: int) -> int:
        """Return the number of passes that can run at the same time in a step. An empty pass waits for the others."""
        size = self.scheduled(step)
        if self.grow and self.highest_limit.size > size:
            return self.highest_limit.size // self.first.pass_width
        return sum(map(bool, (self.first if size == self.first.size else self.first.resized(size)).passes))

    def scheduled(self, step: int) -> int:
        """Return the size that the run file gives a step."""
        return next((size for first, size in reversed(self.later_sizes) if first <= step), self.first.size)

    @property
    def largest_size(self) -> int:
        """Return the size that `max_batch_size` and the estimator allow. It has whole passes."""
        limit = self.first.largest_size
        if self.max_batch_size is not None:
            limit = min(limit, self.max_batch_size * self.first.size // self.first.examples)
        return limit - limit % self.first.pass_width

    @property
    def highest_limit(self) -> Limit:
        """Return the size beyond which `grow` never goes, whatever noise the run measures."""
        if self.max_batch_size is not None:
            return Limit(self.largest_size)
        by_steps = Limit(self._in_passes(self.first.size * self.max_steps / _STEPS_OF_A_RUN))
        return min(by_steps, Limit(self.within_noise(self.assumed_noise_scale), is_by_noise=True))

    def limit(self, progress: float, size: int) -> Limit:
        """Return the size at which growth stops now: `max_batch_size`, or else where the run would end worse.

        Args:
            size: That of the last step. A batch does not shrink only because the end is near.
        """
        if self.max_batch_size is not None or self.grow == "noise":
            return self.highest_limit
        for_the_rest = self._in_passes(self.first.size * (self.max_steps - progress) / _STEPS_AFTER_GROWTH)
        limits = [self.highest_limit, Limit(max(size, for_the_rest))]
        if self.first.measures_noise:  # which takes two passes
            useful = max(self.useful_size, self.within_noise(0.0), 2 * self.first.pass_width)
            limits.append(Limit(useful, is_by_noise=True))
        return min(limits)

    def within_noise(self, noise_scale: float) -> int:
        """Return the largest size whose further examples still teach enough, at a noise scale in the same unit."""
        least_yield = _YIELD_OF_EPOCHS if self.counts_examples else _YIELD_OF_PROGRESS
        return self._in_passes(self.first.size / least_yield + noise_scale * (1 / least_yield - 1))

    def _in_passes(self, size: float) -> int:
        """Round a size down to whole passes, but not below the first size, and cap it at the largest."""
        whole = int(min(round(size, 6), self.largest_size)) // self.first.pass_width * self.first.pass_width
        return max(self.first.size, whole)

    def _size(self, step: int, last: Pace | None, workers: int, reached: int) -> int:
        least = self.scheduled(step)
        if self.grow is None or step == 0:  # a schedule says by its step 0 what the first size is
            return least
        if self.grow == "replicas":
            limit = self.limit(progress_at(step, last), last.size if last else 0)
            wanted = min(self._for_workers(least, workers), limit.size)
        else:
            wanted = max(self._for_noise(last), reached if self.counts_examples else 0)
        return max(least, min(wanted, self.largest_size))

    def _for_workers(self, least: int, workers: int) -> int:
        """Return the smallest size from `least` on at which all workers have equally many passes."""
        passes = math.ceil(least / self.first.pass_width)
        idle = -passes % max(1, workers)
        return (passes + idle) * self.first.pass_width if idle else least

    def _for_noise(self, last: Pace | None) -> int:
        """Double the size while it stays within the noise scale: the norm test of AdAdaGrad (Lau et al. 2024)."""
        if last is None:
            return 0
        passes = math.ceil(last.size / self.first.pass_width)
        doubled = 2 * passes * self.first.pass_width
        noise_scale = Signal(last.signal_share).noise_scale * self.first.pass_width
        is_noisy = noise_scale >= doubled
        if self.assumed_noise_scale < math.inf:  # exactly, without the rounding of the running mean
            noise_scale = self.assumed_noise_scale
            is_noisy = noise_scale >= 2 * last.size
        has_room = self.max_steps - last.progress >= _STEPS_AFTER_GROWTH * 2 * last.worth
        if self.max_batch_size is None:
            has_room &= doubled <= min(self.highest_limit.size, self.within_noise(noise_scale))
        return doubled if last.samples >= _SAMPLES_BEFORE_DOUBLING and is_noisy and has_room else last.size

    def _within_the_epochs(self, size: int, examples: int) -> int:
        """Cut the last step of a run that counts examples, so that it reads none beyond its end."""
        left = self.max_steps * self.first.distinct_examples - examples
        read = self.first.resized(size).distinct_examples if size != self.first.size else self.first.distinct_examples
        return max(1, size * left // read) if self.counts_examples and read > left else size


def growth_helps(config: RunConfig) -> bool:
    """Return whether a run can have `grow: replicas`, and its batch could then be larger than the first."""
    return config.can_grow and Pacing.of(config).highest_limit.size > config.plan.size


def advice_for_more_passes(config: RunConfig, scale_command: str) -> str:
    """Return how the user can give a step more passes. `scale_command` is the `zoray scale` that lacks `--grow`."""
    if config.grow and config.max_batch_size:
        return "resume with a larger max_batch_size"
    if config.grow:
        return f"a larger batch would end at a worse eval loss; in a new run, {config.plan.more_passes}"
    if growth_helps(config):
        return f"`{scale_command} --grow` lets the batch grow with the replicas"
    return f"in a new run, {config.plan.more_passes}"


def progress_at(step: int, last: Pace | None) -> float:
    """Return the progress before a step, in steps of the first size. The run is complete at `max_steps`."""
    return last.progress if last else step


def completes_interval(step: int, last: Pace | None, interval: int) -> bool:
    """Return whether the commit before a step has taken the progress to or past a multiple of `interval`."""
    before = last.start if last else step - 1
    return step > 0 and progress_at(step, last) // interval > before // interval


def pace_before(ledger: Ledger, step: int | None = None) -> Pace | None:
    """Return the pace of the commit before a step; by default, of the last commit."""
    step = ledger.next_step if step is None else step
    return next(ledger.commits(step - 1, step)).pace if step else None
