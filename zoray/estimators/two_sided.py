"""Two-sided SPSA: g = (L(theta + eps z) - L(theta - eps z)) / 2 eps, each direction z on a batch of its own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zoray.estimators._repeats import step_batches
from zoray.estimators.spsa import Spsa
from zoray.methods.step import ProbeResult

if TYPE_CHECKING:
    from zoray.data.base import Task
    from zoray.forward.batch import Batch
    from zoray.replica import Replica


@dataclass(frozen=True)
class TwoSided(Spsa):
    """Two losses for each direction.

    Attributes:
        curvature: says whether to also measure z'Hz along the first direction of a step, which takes one more loss.
    """

    curvature: bool = False

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass must run alone. The one that measures the curvature takes one more forward."""
        return (self.curvature and part == 0) or super().runs_alone(part)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return a batch for each direction.

        Examples of equal length share a batch, so that little of it is padding. The longest come first: passes that
        begin last are short, and replicas end a step together. Only the first pass, which may measure the curvature,
        has examples of middle length.
        """
        passes = self.passes
        middle = passes[len(passes) // 2]
        order = [*middle, *(k for k in range(self.directions) if k not in middle)]
        examples = task.longest_first(task.of_step(self.seed, step, self.examples))
        size = len(examples) // self.directions
        places = [range(order[direction] * size, (order[direction] + 1) * size) for direction in passes[part]]
        return step_batches(task, examples, places, step)

    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction, and the curvature along direction 0."""
        curvature = self.curvature and directions[0] == 0
        return replica.run_pass(step, directions, batches, self.epsilon, curvature=curvature)


@dataclass(frozen=True)
class TwoSidedWithCurvature(TwoSided):
    """`TwoSided` for the methods that need the curvature."""

    curvature: bool = True
