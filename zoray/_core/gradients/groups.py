"""One-sided SPSA in groups: the directions of a pass share a batch, and each is compared with the others.

The slope along z_k is (L(theta + eps z_k) - baseline) / eps, where the baseline is the mean loss of the other
directions (leave one out). So G losses give G - 1 independent slopes, where two-sided SPSA gets G / 2.

Each perturbed loss also has a second-order term, eps^2 z'Hz / 2. L(theta) as the baseline would leave it in the slope.
The other directions' losses have that term too, so it cancels on average. The shared batch has a second benefit: frozen
lower blocks process it once for all directions.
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
    """A plan in which the directions of each pass share one batch."""

    @property
    def distinct_examples(self) -> int:
        return len(self.passes) * self.batch_size

    @property
    def perturbed_forwards(self) -> int:
        """Return the number of losses in a pass: one for each direction, or two if the pass has a single direction."""
        return max(2, self.pass_width)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the pass's batch, once for each direction. Examples are sorted by length; pass 0 has the longest."""
        examples = task.longest_first(self.of_step(task, self.seed, step))
        places = range(part * self.batch_size, (part + 1) * self.batch_size)
        return step_batches(task, examples, [places], step) * len(self.passes[part])


@dataclass(frozen=True)
class GroupedSpsa(Spsa):
    """SPSA with one loss for each direction, and the other directions of the pass as its baseline."""

    fisher: bool = False

    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction.

        With `fisher`, each result also gets a curvature: the mean squared slope, times the number of targets in the
        batch. That estimates the squared slope of a single target's loss, the empirical Fisher information. It stands
        in for z'Hz, and needs no further forward.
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
        """Compare each direction's loss with the others' mean. A single direction gets a two-sided slope instead."""
        if len(directions) == 1:
            return replica.run_pass(step, directions, batches, self.epsilon)
        losses = replica.losses([((step, direction), 1) for direction in directions], batches, self.epsilon)
        return [
            one_sided_probe(step, direction, losses[k], _mean_loss([*losses[:k], *losses[k + 1 :]]), self.epsilon)
            for k, direction in enumerate(directions)
        ]


def _count_targets(batch: Batch) -> int:
    """Return the number of terms in a batch's mean loss: its multiple-choice questions, labeled tokens or rows."""
    from zoray._core.forward.batch import IGNORED, are_tokens, count_rows
    from zoray._core.system.transfers import on_host

    if "candidate" in batch:
        return int((on_host(batch["candidate"]) == 0).sum())
    labels = batch.get("labels")
    return int((on_host(labels) != IGNORED).sum()) if labels is not None and are_tokens(labels) else count_rows(batch)


def _mean_loss(losses: Sequence[MeanLoss]) -> MeanLoss:
    """Return the mean of the losses that are finite, or NaN if none is."""
    finite = [point for point in losses if math.isfinite(point.loss)]
    if not finite:
        return MeanLoss(math.nan)
    noises = [point.noise for point in finite if point.noise is not None]
    return MeanLoss(mean([point.loss for point in finite]), mean(noises) if noises else None)
