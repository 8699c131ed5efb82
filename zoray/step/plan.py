"""Stage 1, the plan: how a step is divided into passes (micro-batches), and which examples each of them reads."""

from __future__ import annotations

import itertools
from abc import abstractmethod
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Self

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import MAX_DIRECTIONS
from zoray.schema.rules import StepShape
from zoray.step.pacing.pace import Extent

if TYPE_CHECKING:
    from zoray.data.base import Task
    from zoray.model.forward.batch import Batch

Indices = npt.NDArray[np.int64]

_TRIAL_TOKENS = 16
"""Length of the one row on which the self-check tries a backward pass."""


@dataclass(frozen=True)
class Plan(StepShape):
    """A pure function from (step, pass) to examples.

    Attributes:
        first: Position of the step in the shuffled data: the number of examples that earlier steps have read. `at` sets
            it. It is None with a fixed batch size, because the step's number then gives the position.
    """

    first: int | None = field(default=None, kw_only=True)

    def at(self, extent: Extent | None) -> Self:
        """Return the plan for a step of this size and position in the data. Without an extent, return this plan."""
        return replace(self.resized(extent.size), first=extent.first) if extent else self

    @abstractmethod
    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the batches of a pass. A batch that is used several times is the same object."""

    def first_batch(self, task: Task) -> Batch:
        """Return the batch of a replica's self-check."""
        return self.batches(task, 0, 0)[0]

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass runs a different number of forwards than the step's other passes.

        The processes of a sharded replica gather weights together in each forward. So while one of them runs such a
        pass, the others cannot run an ordinary one.
        """
        return False

    def of_step(self, task: Task, seed: int, step: int) -> Indices:
        """Return the indices of a step's examples."""
        if self.first is None:
            return task.of_step(seed, step, self.distinct_examples)
        return task.following(seed, self.first, self.distinct_examples)


@dataclass(frozen=True)
class ExamplePlan(Plan):
    """The plan of backprop: a step's batch is split into passes (micro-batches).

    Attributes:
        batch_size: Examples in a step.
        pass_size: Examples in a pass. The last pass may have fewer: 10 examples in passes of 4 are 4, 4 and 2.
        seed: Seed of the shuffle.
        balanced: Whether all passes get about equally many tokens, which suits packed rows.
    """

    batch_size: int
    pass_size: int
    seed: int = 0
    balanced: bool = False

    more_passes = "raise batch_size or lower per_pass_batch_size"
    size_key = "batch_size"
    first_width: ClassVar[int | None] = _TRIAL_TOKENS

    def resized(self, size: int) -> Self:
        return replace(self, batch_size=size, pass_size=self.rows)

    @property
    def passes(self) -> list[range]:
        """Return for each pass the positions of its examples in the step's batch."""
        return _groups(self.batch_size, self.pass_size)

    @property
    def examples(self) -> int:
        return self.batch_size

    @property
    def rows(self) -> int:
        return min(self.batch_size, self.pass_size)

    @property
    def pass_sizes(self) -> dict[str, int]:
        return {"per_pass_batch_size": self.rows}

    @property
    def first_rows(self) -> int:
        return 1

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the pass's one batch.

        The step's examples are sorted by length, so that a pass has little padding. Pass 0 gets the longest. With
        `balanced`, long and short examples are spread over all passes instead.
        """
        examples = task.longest_first(self.of_step(task, self.seed, step))
        is_balanced = self.balanced and not (task.encoder.seq2seq or task.encoder.masked)
        places = _dealt(self.passes) if is_balanced else self.passes
        return step_batches(task, examples, [places[part]], step)

    def first_batch(self, task: Task) -> Batch:
        """Return one short example, to save memory: unlike a pass, the self-check holds all logits at once."""
        from zoray.model.forward.batch import shorten_rows

        batch = task.batch(task.longest_first(task.of_step(self.seed, 0, self.batch_size))[-1:])
        return shorten_rows(batch, _TRIAL_TOKENS) if task.settings.architecture == "causal" else batch


@dataclass(frozen=True)
class DirectionPlan(Plan):
    """The plan of SPSA: a pass tries a few random directions, and each direction has its own batch.

    Attributes:
        directions: Directions in a step.
        directions_per_pass: Directions in a pass. The last pass may have fewer.
        batch_size: Examples for each direction.
        seed: Seed of the shuffle.
        curvature: Whether the first pass runs one more forward, to measure the loss's second derivative.
    """

    directions: int
    directions_per_pass: int = 1
    batch_size: int = 1
    seed: int = 0
    curvature: bool = False

    more_passes = "raise directions or lower directions_per_pass"
    size_key = "directions"
    measures_noise = False
    largest_size = MAX_DIRECTIONS

    def resized(self, size: int) -> Self:
        return replace(self, directions=size, directions_per_pass=min(self.directions, self.directions_per_pass))

    @property
    def passes(self) -> list[range]:
        return _groups(self.directions, self.directions_per_pass)

    @property
    def examples(self) -> int:
        """Return the number of examples in a step, which has a batch for each direction."""
        return self.directions * self.batch_size

    @property
    def rows(self) -> int:
        return self.batch_size

    @property
    def pass_sizes(self) -> dict[str, int]:
        """Return the keys that make a pass smaller, with their values.

        `directions_per_pass` comes first, because lowering it changes neither the step's directions nor its examples.
        """
        return {
            "directions_per_pass": min(self.directions, self.directions_per_pass),
            "per_direction_batch_size": self.batch_size,
        }

    @property
    def perturbed_forwards(self) -> int:
        """Return the number of losses in a pass: two for each direction, and one for the curvature."""
        return 2 * len(self.passes[0]) + self.curvature

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass measures the curvature, or is a last one with fewer directions."""
        return (self.curvature and part == 0) or (part + 1) * self.directions_per_pass > self.directions

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return a batch for each direction of a pass.

        Examples of similar length share a batch, so that it has little padding. Early passes get the longest examples.
        The passes that start last are then short, and all replicas finish the step at about the same time. Pass 0 is
        the exception: it may measure the curvature, so it gets examples of middle length.
        """
        passes = self.passes
        middle = passes[len(passes) // 2]
        order = [*middle, *(k for k in range(self.directions) if k not in middle)]
        examples = task.longest_first(self.of_step(task, self.seed, step))
        size = len(examples) // self.directions
        places = [range(order[direction] * size, (order[direction] + 1) * size) for direction in passes[part]]
        return step_batches(task, examples, places, step)


class SharedBatchPlan(DirectionPlan):
    """A plan in which all directions of a step use the same batch."""

    @property
    def distinct_examples(self) -> int:
        return self.batch_size

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the step's one batch, for each direction."""
        return [task.divisible_batch(self.of_step(task, self.seed, step), step)] * len(self.passes[part])


def _groups(count: int, size: int) -> list[range]:
    return [range(first, min(first + size, count)) for first in range(0, count, size)]


def _dealt(passes: Sequence[range]) -> list[list[int]]:
    """Spread the positions of a batch that is sorted by length over passes, so that they get similar numbers of tokens.

    It deals back and forth, as in a snake draft: two passes of three examples get [0, 3, 4] and [1, 2, 5].
    """
    places = itertools.count()
    hands: list[list[int]] = [[] for _ in passes]
    for turn in range(len(passes[0])):
        with_room = [hand for hand, full in zip(hands, passes, strict=True) if len(hand) < len(full)]
        for hand in reversed(with_room) if turn % 2 else with_room:
            hand.append(next(places))
    return hands


def step_batches(task: Task, examples: Indices, places: Iterable[Sequence[int]], step: int) -> list[Batch]:
    """Return one batch for each entry of `places`.

    A step that spans two epochs can have an example twice. If that is a prompt, each occurrence gets its own seeds for
    sampling, so that its completions differ.

    Args:
        examples: The indices of all the step's examples in the data set.
        places: For each batch, the positions of its examples in `examples`.
    """
    from zoray.model.forward.batch import Divisible

    if len(np.unique(examples)) == len(examples):
        return [task.divisible_batch(examples[list(own)], step) for own in places]
    pairs = np.stack([examples, count_repeats(examples)], axis=1)
    return [Divisible(partial(_batch, task, step), pairs[list(own)]) for own in places]


def count_repeats(examples: Indices) -> Indices:
    """Return for each example how often it has occurred earlier in the step: [7, 3, 7] -> [0, 0, 1]."""
    seen: Counter[int] = Counter()
    repeats = np.zeros_like(examples)
    for place, example in enumerate(examples.tolist()):
        repeats[place] = seen[example]
        seen[example] += 1
    return repeats


def _batch(task: Task, step: int, pairs: Indices) -> Batch:
    """Return the batch of (example, repeat) pairs. A repeated prompt gets new seeds for sampling (`draws`)."""
    batch = task.batch(pairs[:, 0], step)
    if "draws" not in batch:
        return batch
    draws = batch["draws"]
    repeats = pairs[:, 1].repeat(len(draws) // len(pairs)).tolist()
    seeds = [_seed(*row) for row in zip(draws.tolist(), repeats, strict=True)]
    return {**batch, "draws": draws.new_tensor(seeds), "repeats": draws.new_tensor(repeats)}


def _seed(first: int, repeat: int) -> int:
    if not repeat:
        return first
    return int(np.random.default_rng(np.random.SeedSequence(first, spawn_key=(repeat,))).integers(2**62))
