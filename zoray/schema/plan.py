"""Stage 1, the plan: how a step is divided into passes (micro-batches), and which of its examples each of them reads.

A plan needs no data, so the checks and defaults of a run can use it. `zoray.step.plan` reads its batches.
"""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, NamedTuple, Self

from zoray.ledger.commits import MAX_DIRECTIONS

_TRIAL_TOKENS = 16
"""Length of the one row on which the self-check tries a backward pass."""


class Extent(NamedTuple):
    """The size of a step, and its place in the data.

    Attributes:
        size: Its `batch_size` or `directions`. It is 0 behind the run's last step.
        first: Number of examples that earlier steps have read.
    """

    size: int
    first: int


@dataclass(frozen=True)
class Plan(ABC):
    """The sizes of a step, and a pure function from a pass to its places among the step's examples.

    Attributes:
        first: Position of the step in the shuffled data: the number of examples that earlier steps have read. `at` sets
            it. It is None with a fixed batch size, because the step's number then gives the position.
        sorts_examples: Whether `places` counts the step's examples from the longest on, and not as they are read.
        more_passes: Advice on how to give a step more passes.
        size_key: The key whose value is the step's `size`, or None if that cannot change during a run.
        largest_size: Limit of that size.
        measures_noise: Whether the passes of a step can be compared, which gives the gradient's noise scale.
        first_width: Number of tokens at which the batch of `first_rows` is cut for a causal model, or None.
    """

    first: int | None = field(default=None, kw_only=True)

    sorts_examples: ClassVar[bool] = True
    more_passes: ClassVar[str]
    size_key: ClassVar[str | None] = None
    largest_size: ClassVar[int] = 2**24
    measures_noise: ClassVar[bool] = True
    first_width: ClassVar[int | None] = None

    @property
    @abstractmethod
    def passes(self) -> list[range]:
        """Return the indices of the directions or examples in each pass (micro-batch) of a step."""

    @property
    @abstractmethod
    def examples(self) -> int:
        """Return how many examples a step reads. One that several directions share counts for each."""

    @property
    @abstractmethod
    def rows(self) -> int:
        """Return the number of examples in one batch."""

    @property
    @abstractmethod
    def pass_sizes(self) -> dict[str, int]:
        """Return the keys that make a pass smaller, with their values; the one to lower first comes first."""

    @abstractmethod
    def places(self, part: int, can_pack: bool) -> list[Sequence[int]]:
        """Return for each batch of a pass the positions of its examples among the step's `distinct_examples`.

        Args:
            can_pack: Whether the model can run rows of different lengths without padding.
        """

    @property
    def size(self) -> int:
        """Return the number of directions or examples in all passes of a step."""
        return self.passes[-1].stop

    @property
    def pass_width(self) -> int:
        """Return the number of directions or examples in a whole pass."""
        return len(self.passes[0])

    def resized(self, size: int) -> Self:
        """Return a step of another `size`, whose passes are as large as this one's. It needs a `size_key`."""
        raise NotImplementedError

    @property
    def distinct_examples(self) -> int:
        """Return by how many examples a step advances in the data."""
        return self.examples

    @property
    def perturbed_forwards(self) -> int:
        """Return how many forwards of a batch the largest pass runs side by side; 0 if it backpropagates one."""
        return 0

    @property
    def first_rows(self) -> int:
        """Return the number of examples in the batch on which a replica tries its model."""
        return self.rows

    def at(self, extent: Extent | None) -> Self:
        """Return the plan for a step of this size and position in the data. Without an extent, return this plan."""
        return replace(self.resized(extent.size), first=extent.first) if extent else self

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass runs a different number of forwards than the step's other passes.

        The processes of a sharded replica gather weights together in each forward. So while one of them runs such a
        pass, the others cannot run an ordinary one.
        """
        return False


@dataclass(frozen=True)
class ExamplePlan(Plan):
    """The plan of backprop: a step's batch is split into passes (micro-batches).

    Attributes:
        batch_size: Examples in a step.
        pass_size: Examples in a pass. The last pass may have fewer: 10 examples in passes of 4 are 4, 4 and 2.
        balanced: Whether all passes get about equally many tokens, which suits packed rows.
    """

    batch_size: int
    pass_size: int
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

    def places(self, part: int, can_pack: bool) -> list[Sequence[int]]:
        """Return the pass's one batch.

        Examples of similar length share it, so that it has little padding. Pass 0 gets the longest. With `balanced`,
        long and short examples are spread over all passes instead.
        """
        return [(_dealt(self.passes) if self.balanced and can_pack else self.passes)[part]]


class HybridPlan(ExamplePlan):
    """The plan of `lower_blocks: spsa`: the passes of backprop, where pass number k also has direction k."""

    first_width = None

    def runs_alone(self, part: int) -> bool:
        """Return whether the pass measures the curvature."""
        return part == 0

    @property
    def first_rows(self) -> int:
        """Return a whole pass: the self-check of perturbed forwards compares rows."""
        return self.rows


@dataclass(frozen=True)
class DirectionPlan(Plan):
    """The plan of SPSA: a pass tries a few random directions, and each direction has its own batch.

    Attributes:
        directions: Directions in a step.
        directions_per_pass: Directions in a pass. The last pass may have fewer.
        batch_size: Examples for each direction.
        curvature: Whether the first pass runs one more forward, to measure the loss's second derivative.
    """

    directions: int
    directions_per_pass: int = 1
    batch_size: int = 1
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

    def places(self, part: int, can_pack: bool) -> list[Sequence[int]]:
        """Return a batch for each direction of a pass.

        Examples of similar length share a batch, so that it has little padding. Early passes get the longest examples.
        The passes that start last are then short, and all replicas finish the step at about the same time. Pass 0 is
        the exception: it may measure the curvature, so it gets examples of middle length.
        """
        passes = self.passes
        middle = passes[len(passes) // 2]
        order = [*middle, *(k for k in range(self.directions) if k not in middle)]
        size = self.batch_size
        return [range(order[direction] * size, (order[direction] + 1) * size) for direction in passes[part]]


class SharedBatchPlan(DirectionPlan):
    """A plan in which all directions of a step use the same batch."""

    sorts_examples = False

    @property
    def distinct_examples(self) -> int:
        return self.batch_size

    def places(self, part: int, can_pack: bool) -> list[Sequence[int]]:
        """Return the step's one batch, for each direction."""
        return [range(self.batch_size)] * len(self.passes[part])


@dataclass(frozen=True)
class GroupPlan(DirectionPlan):
    """A plan in which the directions of a group share one batch.

    Attributes:
        passes_per_group: Number of consecutive passes into which a group is divided.
        group_width: Most directions that a group has in one pass. A wider pass has several groups.
    """

    passes_per_group: int = field(default=1, kw_only=True)
    group_width: int = field(default=MAX_DIRECTIONS, kw_only=True)

    @property
    def distinct_examples(self) -> int:
        last = self.passes[-1]
        return (self._group_of(len(self.passes) - 1, len(last) - 1) + 1) * self.batch_size

    @property
    def perturbed_forwards(self) -> int:
        """Return the number of losses in a pass: one for each direction, or two if the pass has a single direction."""
        return max(2, self.pass_width)

    def places(self, part: int, can_pack: bool) -> list[Sequence[int]]:
        """Return for each direction the batch of its group. Pass 0 has the longest examples."""
        groups = (self._group_of(part, place) for place in range(len(self.passes[part])))
        return [range(group * self.batch_size, (group + 1) * self.batch_size) for group in groups]

    def _group_of(self, part: int, place: int) -> int:
        """Return the group of the direction at a place in a pass."""
        in_pass = math.ceil(self.directions_per_pass / self.group_width)
        return part // self.passes_per_group * in_pass + place // self.group_width


@dataclass(frozen=True, kw_only=True)
class _PrivatePlan(Plan):
    """Passes whose examples depend on a secret. Each part may have any of the step's."""

    parts: int = 1

    more_passes = "raise privacy.parts, the number of replicas that share a private step"

    def places(self, part: int, can_pack: bool) -> list[Sequence[int]]:
        """Return none: the estimator samples."""
        return []

    def runs_alone(self, part: int) -> bool:
        """Return True: the number of a part's forwards depends on the sample."""
        return True

    def _passes(self, size: int) -> list[range]:
        return [range(size)] if self.parts == 1 else [*[range(size)] * self.parts, range(size, size)]


@dataclass(frozen=True)
class PrivateExamplePlan(_PrivatePlan, ExamplePlan):
    """One secret sample, of which `pass_size` examples run at a time."""

    @property
    def passes(self) -> list[range]:
        return self._passes(self.batch_size)


@dataclass(frozen=True)
class PrivateDirectionPlan(_PrivatePlan, DirectionPlan):
    """All directions on one secret sample."""

    @property
    def passes(self) -> list[range]:
        return self._passes(self.directions)

    @property
    def distinct_examples(self) -> int:
        """Return the expected size of the sample."""
        return self.batch_size

    @property
    def rows(self) -> int:
        """Return the rows of evaluations and of the self-check. A pass runs one example at a time."""
        return min(4, self.batch_size)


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
