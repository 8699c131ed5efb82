"""One-sided SPSA in groups: the directions of a group share a batch, and each is compared with the others.

The slope along z_k is (L(theta + eps z_k) - baseline) / eps, where the baseline is the mean loss of the other
directions (leave one out). So G losses give G - 1 independent slopes, where two-sided SPSA gets G / 2.

Each perturbed loss also has a second-order term, eps^2 z'Hz / 2. L(theta) as the baseline would leave it in the slope.
The other directions' losses have that term too, so it cancels on average. The shared batch has a second benefit: frozen
lower blocks process it once for all directions of a pass.

A pass has a part of a group, one, or several. The examples and, up to rounding, the slopes are the same either way.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import batched, groupby
from typing import TYPE_CHECKING

from zoray.ledger.commits import float32
from zoray.spsa.methods.base import mean, mean_square
from zoray.spsa.methods.probes import MeanLoss, ProbeResult, one_sided_probe, two_sided_probe
from zoray.step.codecs.scalars import ScalarCodec
from zoray.step.gradients.spsa import Spsa
from zoray.step.records import PassResult

if TYPE_CHECKING:
    from zoray.model.forward.batch import Batch
    from zoray.model.replica import Replica

_Group = Sequence[tuple[int, "Batch"]]
"""The directions of a pass that share a batch, each with that batch."""


@dataclass(frozen=True)
class GroupedSpsa(Spsa):
    """SPSA with one loss for each direction, and the other directions on its batch as its baseline."""

    fisher: bool = False

    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction.

        With `fisher`, each result also gets a curvature: the mean squared slope, times the number of targets in the
        batch. That estimates the squared slope of a single target's loss, the empirical Fisher information. It stands
        in for z'Hz, and needs no further forward.
        """
        pairs = zip(directions, batches, strict=True)
        groups = [list(group) for _, group in groupby(pairs, lambda pair: id(pair[1]))]
        of_groups = self._compared(replica, step, groups)
        probes = [probe for of_group in of_groups for probe in of_group]
        if not self.fisher:
            return probes
        squares = [mean_square([own.slope for own in of_group if math.isfinite(own.slope)]) for of_group in of_groups]
        fishers = [square * _count_targets(group[0][1]) for square, group in zip(squares, groups, strict=True)]
        return [replace(probe, curvature=float32(mean(fishers))) for probe in probes]

    def _compared(self, replica: Replica, step: int, groups: Sequence[_Group]) -> list[list[ProbeResult]]:
        """Compare each direction's loss with the others' mean. A single direction gets a two-sided slope instead."""
        signs = [(1,) if len(group) > 1 else (1, -1) for group in groups]
        tried = [(pair, sign) for group, own in zip(groups, signs, strict=True) for pair in group for sign in own]
        points = [((step, direction), sign) for (direction, _), sign in tried]
        remaining = iter(replica.losses(points, [batch for (_, batch), _ in tried], self.epsilon))

        def compared(group: _Group) -> list[ProbeResult]:
            if len(group) == 1:
                return [two_sided_probe(step, group[0][0], next(remaining), next(remaining), self.epsilon)]
            losses = [next(remaining) for _ in group]
            return [
                one_sided_probe(step, direction, losses[k], _mean_loss([*losses[:k], *losses[k + 1 :]]), self.epsilon)
                for k, (direction, _) in enumerate(group)
            ]

        return list(map(compared, groups))


@dataclass(frozen=True)
class GroupCodec(ScalarCodec):
    """Gives each direction the rest of its group as its baseline. A pass could compare it only with its own.

    Attributes:
        pass_width, passes_per_group: As in `GroupPlan`.
    """

    epsilon: float = field(kw_only=True)
    pass_width: int = field(kw_only=True)
    passes_per_group: int = field(kw_only=True)

    def combine(self, step: int, results: Sequence[PassResult], shares: Sequence[float] = ()) -> list[ProbeResult]:
        probes = super().combine(step, results, shares)
        passes = batched(probes, self.pass_width)
        regrouped: dict[int, ProbeResult] = {}
        for group in batched(passes, self.passes_per_group):
            regrouped |= self._regrouped(group)
        return [regrouped.get(probe.direction, probe) for probe in probes]

    def _regrouped(self, group: Sequence[Sequence[ProbeResult]]) -> dict[int, ProbeResult]:
        """Return the probes of a group's passes by direction, without those that were compared with no other.

        Among n losses, a slope is n / (n - 1) times its loss's distance from their mean, over epsilon. A pass reports
        its mean loss, so its slopes tell each loss.
        """
        finite = ([probe for probe in probes if math.isfinite(probe.slope + probe.loss)] for probes in group)
        passes = [probes for probes in finite if len(probes) > 1]
        if len(passes) < 2:
            return {}
        losses = [probe.loss for probes in passes for probe in probes]
        center = mean(losses)
        in_group = len(losses) / (len(losses) - 1)
        regrouped = {}
        for probes in passes:
            in_pass = len(probes) / (len(probes) - 1)
            variance = in_group / in_pass  # of a slope with the new baseline, over that with the old one
            for probe in probes:
                regrouped[probe.direction] = replace(
                    probe,
                    slope=float32(in_group * (probe.slope / in_pass + (probe.loss - center) / self.epsilon)),
                    noise=probe.noise and float32(probe.noise * math.sqrt(variance)),
                    curvature=probe.curvature and float32(probe.curvature * variance),
                )
        return regrouped


def _count_targets(batch: Batch) -> int:
    """Return the number of terms in a batch's mean loss: its multiple-choice questions, labeled tokens or rows."""
    from zoray.model.forward.batch import IGNORED, are_tokens, count_rows
    from zoray.system.transfers import on_host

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
