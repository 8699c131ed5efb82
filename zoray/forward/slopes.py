"""Slopes along directions, from the losses at perturbed weights (finite differences)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from zoray.forward.batch import Batch
from zoray.forward.slots import Point
from zoray.ledger.commits import float32
from zoray.methods.step import MeanLoss, ProbeResult, one_sided_probe, two_sided_probe


class LossSource(Protocol):
    """What slopes need of a `zoray.Replica`."""

    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the loss at each point theta + sign epsilon z, on its own batch."""

    def center_loss(self, batch: Batch) -> MeanLoss:
        """Return the loss at theta."""


def two_sided_probes(
    replica: LossSource, step: int, directions: Sequence[int], batches: Sequence[Batch], epsilon: float, curvature: bool
) -> list[ProbeResult]:
    """Return the slope along each direction on its batch; with `curvature`, also the curvature along the first one."""
    addresses = [(step, direction) for direction in directions]
    points = [(address, sign) for address in addresses for sign in (1, -1)]
    batch_of_point = [batch for batch in batches for _ in (1, -1)]
    if curvature:
        # With a sign of 0, L(theta) comes from the same kernels, so rounding cancels.
        points.append((addresses[0], 0))
        batch_of_point.append(batches[0])
    losses = replica.losses(points, batch_of_point, epsilon)
    pairs = zip(addresses, losses[::2], losses[1::2], strict=False)
    probes = [two_sided_probe(*address, plus, minus, epsilon) for address, plus, minus in pairs]
    if curvature:
        second_difference = losses[0].loss + losses[1].loss - 2 * losses[-1].loss
        probes[0] = replace(probes[0], curvature=float32(second_difference / epsilon**2))
    return probes


def one_sided_probes(
    replica: LossSource, step: int, directions: Sequence[int], batches: Sequence[Batch], epsilon: float
) -> list[ProbeResult]:
    """Return the slope along each direction. The batches are all equal."""
    plus = replica.losses([((step, direction), 1) for direction in directions], batches, epsilon)
    center = replica.center_loss(batches[0])
    return [
        one_sided_probe(step, direction, loss, center, epsilon)
        for direction, loss in zip(directions, plus, strict=True)
    ]
