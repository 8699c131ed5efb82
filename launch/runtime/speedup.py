"""What `zoray scale`, `submit` and `render` say that a number of replicas will gain, and what growth would add.

The figure is a ratio of the times for the rest of the run, without evaluations and starts. It assumes that each replica
has devices of its own, and that all are alike. Until a run has measured otherwise, its passes are equally long, and a
commit takes no time. Where the figure hangs on that, it is given as an upper bound.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from actors.metrics.batch_report import Stretch, batch_unit, describe_limit, steps_ahead
from actors.metrics.status import Progress
from actors.protocol.member import Member
from actors.protocol.throughput import Timed, best_passes, step_seconds
from actors.storage.scaling import busy_replicas
from zoray.plurals import counted
from zoray.schema import RunConfig
from zoray.step.loading.kinds import memory_kind
from zoray.step.pacing.pace import Limit, Pacing
from zoray.step.records import Kind

_NOTABLE = 1.1
"""Factor by which growth must make a run faster to be offered."""


class Fleet(NamedTuple):
    """A run's configuration, whose `grow` matters here, and a number of replicas at work."""

    config: RunConfig
    replicas: int


class Outlook:
    """The rest of a run with some fleet.

    Attributes:
        limit: Where growth stops. While the noise scale is not known, that is where it stops at the latest.
        size: The `batch_size` or `directions` of the next steps.
        rests_on_unknown_noise: Whether the batch has grown by a noise scale that is taken to be endless.
    """

    def __init__(self, fleet: Fleet, progress: Progress) -> None:
        config = fleet.config
        self.fleet = fleet
        self._progress = progress
        self._pacing = pacing = replace(Pacing.of(config), useful_size=progress.useful_batch_size)
        self._replicas = [Timed(_member(config), 1.0)] * fleet.replicas
        first = pacing.first
        self._size_now = progress.batch_size * first.size // first.examples
        self._is_noise_unknown = first.measures_noise and progress.noise_scale is None
        self.limit = self._limit(pacing)
        self.size = scheduled = pacing.scheduled(progress.step + 1)
        if config.grow == "replicas":
            least = math.ceil(scheduled / first.pass_width)
            passes, _ = best_passes(self._replicas, least, max(least, self.limit.size // first.pass_width))
            self.size = passes * first.pass_width if passes > least else scheduled
        elif config.grow == "noise":
            self.size = max(scheduled, self._size_now)
        grown = self.size if self.size > scheduled else 0
        self.rests_on_unknown_noise = self._is_noise_unknown and config.grow == "replicas" and bool(grown)
        left = max(1, math.ceil(pacing.max_steps - progress.completed))
        rest = replace(pacing, max_steps=progress.step + 1 + left)
        at_its_bound = replace(progress, noise_is_lower_bound=False)  # so a step gains at least what is promised
        self._stretches = steps_ahead(rest, progress.step + 1, None, at_its_bound, grown)

    @property
    def steps(self) -> int:
        return sum(stretch.steps for stretch in self._stretches)

    @property
    def busy(self) -> int:
        """Return the number of replicas that the largest step has work for."""
        return busy_replicas(self.fleet.config, max(map(self._passes, self._stretches)))

    @property
    def is_upper_bound(self) -> bool:
        """Return whether the figure rests on what the run has not measured yet.

        Replicas that also need the next step's passes wait for each step's longest pass, and for its commit.
        """
        config = self.fleet.config
        needs_next_step = bool(config.delay) and self.fleet.replicas > self.busy / (1 + config.delay)
        return self.rests_on_unknown_noise or (needs_next_step and not self._progress.split.total)

    @property
    def own_limit(self) -> Limit:
        """Return where growth would stop without `max_batch_size`."""
        return self._limit(replace(self._pacing, max_batch_size=None))

    @property
    def is_held_back(self) -> bool:
        """Return whether the batch follows the replicas, and its limit leaves a process without a pass."""
        wanted = self.fleet.replicas * memory_kind(self.fleet.config).full_passes * self._pacing.first.pass_width
        return self.fleet.config.grow == "replicas" and max(self.size, self.limit.size) < wanted

    def rounds(self, commit_rounds: float = 0.0, shortest_step: float = 0.0) -> float:
        """Return the time of all steps, in rounds: times in which each process of a replica works on one pass."""
        delay = self.fleet.config.delay
        late = max(0.0, shortest_step - 1 - commit_rounds)
        return sum(
            stretch.steps * step_seconds(self._replicas, self._passes(stretch), delay, commit_rounds, late)
            for stretch in self._stretches
        )

    def in_words(self, size: int) -> str:
        """Return a size as in "64 examples" or "32 directions"."""
        first = self._pacing.first
        unit, per_unit = batch_unit(first)
        return counted(first.examples * size // first.size // per_unit, unit)

    def _limit(self, pacing: Pacing) -> Limit:
        if self._is_noise_unknown:
            pacing = replace(pacing, useful_size=pacing.largest_size)
        return pacing.limit(self._progress.completed, self._size_now)

    def _passes(self, stretch: Stretch) -> int:
        """Return those of a step's passes that can run at the same time. A private step has others than it seems to."""
        pacing = self._pacing
        return pacing.most_passes(self._progress.step) if self.fleet.config.privacy else stretch.passes


def speedup(before: Outlook, after: Outlook, progress: Progress) -> float:
    """Return how many times as fast the rest of a run gets. Its commits and longest passes stay as it measured them."""
    split = progress.split
    commit_share = split.commit / split.total if split.commit < split.total else 0.0
    commit_rounds = before.rounds() / before.steps * commit_share / (1 - commit_share)
    return before.rounds(commit_rounds, progress.shortest_step) / after.rounds(commit_rounds, progress.shortest_step)


def gain_lines(before: Fleet, after: Fleet, progress: Progress, grow_option: str) -> list[str]:
    """Say how much faster a run gets, and what limits that. A second line says what growth would add, and its price.

    Args:
        grow_option: How the user turns growth on.
    """
    config = after.config
    old = Outlook(before, progress)
    new = Outlook(after, progress)
    times = speedup(old, new, progress)
    first = f"{counted(after.replicas, 'replica')} will be {_about(new, times)} as fast as {before.replicas}"
    if config.grow == "noise":
        first += ", until the batch grows"
    if new.is_held_back:
        first += f": {_describe_limit(new)}"
    elif new.busy < after.replicas:
        first += f": a step has work for {counted(new.busy, 'replica')}"
    if config.grow == "replicas":
        fixed = Outlook(Fleet(config.model_copy(update={"grow": None}), after.replicas), progress)
        return [first, f"the price of growth: {_price(fixed, new)}"] if new.size > fixed.size else [first]
    if config.grow or not config.can_grow:
        return [first]
    grown = Outlook(Fleet(config.model_copy(update={"grow": "replicas"}), after.replicas), progress)
    with_growth = speedup(old, grown, progress)
    if with_growth >= _NOTABLE * times:
        return [first, f"with {grow_option}, {_about(grown, with_growth)}. The price: {_price(new, grown)}"]
    if new.busy < after.replicas and grown.is_held_back:
        return [first, f"{grow_option} would add nothing: {_describe_limit(grown)}"]
    return [first]


def gain_notes(config: RunConfig, replicas: int) -> list[str]:
    """Return what some replicas gain a new run, beside one replica."""
    if replicas < 2:
        return []
    return gain_lines(Fleet(config, 1), Fleet(config, replicas), Progress(0, config.max_steps), "grow=replicas")


def _member(config: RunConfig) -> Member:
    """Return a replica of a run, as the planner sees it."""
    lanes = config.memory.lanes
    swept: dict[int, int] = {Kind.PASS: 1} if memory_kind(config).full_passes > lanes else {}
    return Member(0, width=lanes, stages=config.memory.shards // lanes, swept=swept)


def _about(outlook: Outlook, times: float) -> str:
    figure = f"{times:.2g}" if times < 0.95 else f"{times:.1f}"
    return f"{'up to' if outlook.is_upper_bound else 'about'} {figure} times"


def _describe_limit(outlook: Outlook) -> str:
    size = outlook.in_words(max(outlook.size, outlook.limit.size))
    if outlook.fleet.config.max_batch_size is not None:
        return f"max_batch_size stops growth at {size}"
    return describe_limit(size, outlook.limit.is_by_noise)


def _price(fixed: Outlook, grown: Outlook) -> str:
    """Return what a run pays for its larger batch."""
    larger = f"{counted(grown.steps, 'step')} of {grown.in_words(grown.size)}"
    smaller = f"{fixed.steps:,} of {fixed.in_words(fixed.size)}"
    price = f"{larger} in place of {smaller}, and weights that depend on the machines"
    if grown.size > grown.own_limit.size:
        limit = describe_limit(grown.in_words(grown.own_limit.size), grown.own_limit.is_by_noise)
        return f"{price}. Expect a worse eval loss: without max_batch_size, {limit}"
    return price
