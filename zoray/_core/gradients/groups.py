"""One-sided SPSA in groups: the directions of a pass share a batch, and each is compared with the others.

The slope along z_k is (L(theta + eps z_k) - the mean of the other directions' losses) / eps. So G losses give G - 1
independent slopes, where two-sided SPSA gets G / 2. Unlike L(theta), that mean has the term of second order too, which
then cancels. Frozen lower blocks read the batch once for all directions.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from zoray._core.gradients.spsa import Spsa
from zoray._core.ledger.commits import float32
from zoray._core.methods.base import mean, mean_square
from zoray._core.methods.probes import MeanLoss, ProbeResult, one_sided_probe
from zoray._core.plan import DirectionPlan, step_batches

if TYPE_CHECKING:
    from zoray._core.data.base import Task
    from zoray._core.forward.batch import Batch
    from zoray._core.replica import Replica


class GroupPlan(DirectionPlan):
    """The directions of each pass on one batch."""

    @property
    def distinct_examples(self) -> int:
        return len(self.passes) * self.batch_size

    @property
    def perturbed_forwards(self) -> int:
        """Return one for each direction of a pass. A single direction takes two."""
        return max(2, self.pass_width)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the pass's batch for each direction. Its examples are of like length, the longest in pass 0."""
        examples = task.longest_first(self.of_step(task, self.seed, step))
        places = range(part * self.batch_size, (part + 1) * self.batch_size)
        return step_batches(task, examples, [places], step) * len(self.passes[part])


@dataclass(frozen=True)
class GroupedSpsa(Spsa):
    """Slopes from one loss for each direction."""

    fisher: bool = False

    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction.

        With `fisher`, each result's curvature is the mean squared slope of one target's loss. That is the empirical
        Fisher information, which estimates z'Hz without a further forward pass.
        """
        probes = self._compared(replica, step, directions, batches)
        if not self.fisher:
            return probes
        slopes = [probe.slope for probe in probes if math.isfinite(probe.slope)]
        curvature = float32(mean_square(slopes) * _count_targets(batches[0]))
        return [replace(probe, curvature=curvature) for probe in probes]

    def _compared(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Compare each direction with the others. One that is alone in its pass is measured on both sides."""
        if len(directions) == 1:
            return replica.run_pass(step, directions, batches, self.epsilon)
        losses = replica.losses([((step, direction), 1) for direction in directions], batches, self.epsilon)
        return [
            one_sided_probe(step, direction, losses[k], _mean_loss([*losses[:k], *losses[k + 1 :]]), self.epsilon)
            for k, direction in enumerate(directions)
        ]


def _count_targets(batch: Batch) -> int:
    """Return the number of losses in a batch's mean: one for each choice among candidates, class, or labeled token."""
    from zoray._core.forward.batch import IGNORED, are_tokens, count_rows

    if "candidate" in batch:
        return int((batch["candidate"] == 0).sum())
    labels = batch.get("labels")
    return int((labels != IGNORED).sum()) if labels is not None and are_tokens(labels) else count_rows(batch)


def _mean_loss(losses: Sequence[MeanLoss]) -> MeanLoss:
    """Return the mean of the losses that are finite, or NaN if none is."""
    finite = [point for point in losses if math.isfinite(point.loss)]
    if not finite:
        return MeanLoss(math.nan)
    noises = [point.noise for point in finite if point.noise is not None]
    return MeanLoss(mean([point.loss for point in finite]), mean(noises) if noises else None)
