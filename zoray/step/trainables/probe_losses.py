"""The losses of a whitened linear probe at perturbed weights, with its penalty.

A direction a b^T of R adds (B a)(b^T V h) to the logits. So a pass takes one product of its directions with the
features, and each direction can afford all examples. Slopes then have no sampling noise, and SPSA converges.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import cast

import torch
from torch import nn
from torch.nn import functional

from zoray.model.forward.batch import Batch
from zoray.model.forward.model_loss import ModelLoss, has_multiple_labels
from zoray.model.forward.objective import Objective
from zoray.model.forward.perturbed_model import PerturbedModel
from zoray.model.forward.prober import Prober
from zoray.model.forward.slots import Point
from zoray.spsa.directions import Address, Directions, unpack_signs
from zoray.spsa.methods.probes import MeanLoss
from zoray.step.trainables.linear_probe import LinearProbe

_LOGITS = 1 << 20
"""Number of logits that exist at a time."""


class PenalizedProber(Prober):
    """Runs a whitened `LinearProbe` on features. Passes have the penalty, and evaluations do not."""

    def __init__(self, model: nn.Module, directions: Directions, objective: Objective) -> None:
        super().__init__(PerturbedModel(model, directions), ModelLoss(model))
        self.objective = objective
        self._probe = cast(LinearProbe, model)

    @torch.no_grad()
    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the mean loss plus the penalty, at each point on its batch."""
        losses: list[float] = []
        for _, pairs in groupby(zip(points, batches, strict=True), lambda pair: id(pair[1])):
            own_points, (batch, *_) = zip(*pairs, strict=True)
            losses += self._on_batch(own_points, batch, epsilon).tolist()
        return [MeanLoss(loss, noise=0.0) for loss in losses]

    def _on_batch(self, points: Sequence[Point], batch: Batch, epsilon: float) -> torch.Tensor:
        probe = self._probe
        addresses = {address: place for place, address in enumerate(dict(points))}
        places = [addresses[address] for address, _ in points]
        left, right = self._factors(list(addresses))
        left = left[places] * left.new_tensor([sign * epsilon for _, sign in points])[:, None]
        by_class = left @ probe.contrasts.t()  # (points, classes)
        by_row = (right @ batch["hidden"].t())[places]  # (points, rows)
        logits = probe(batch["hidden"], batch["logits"]).t().contiguous()
        at_once = max(1, _LOGITS // logits.numel())
        losses = [
            self._mean_losses(torch.addcmul(logits, classes[:, :, None], rows[:, None]), batch["labels"])
            for classes, rows in zip(torch.split(by_class, at_once), torch.split(by_row, at_once), strict=True)
        ]
        return torch.cat(losses) + self._penalties(left.double(), right[places].double())

    def _factors(self, addresses: Sequence[Address]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the signs a (directions, rank) and b (directions, axes). If R is one row, a is 1."""
        directions = self.model.directions
        (spec,) = directions.layout.specs
        packed = directions.read(addresses, 0, spec.end)
        right = torch.from_numpy(unpack_signs(packed[:, spec.row_bytes :], spec.cols))
        left = torch.from_numpy(unpack_signs(packed, spec.rows)) if spec.factored else torch.ones(len(right), 1)
        return left.to(self._probe.contrasts), right.to(self._probe.contrasts)

    def _mean_losses(self, logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """Return each point's loss in float64, for logits (points, classes, rows)."""
        if has_multiple_labels(self._probe):
            losses = functional.binary_cross_entropy_with_logits(logits, labels.t().expand_as(logits), reduction="none")
        else:
            losses = -logits.log_softmax(1).gather(1, labels.expand(len(logits), 1, -1))
            if self.objective.class_weights is not None:
                losses = losses * self.objective.class_weights.to(labels.device)[labels]
        return losses.flatten(1).double().mean(1)

    def _penalties(self, left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
        """Return the penalty of R + left right^T at each point. The entries of `right` are signs."""
        weights = self._probe.core.weight.double()
        penalty = self._probe.penalty.double()
        mixed = (left @ (weights * penalty) * right).sum(1)
        return ((weights.square() * penalty).sum() + 2 * mixed + left.square().sum(1) * penalty.sum()) / 2
