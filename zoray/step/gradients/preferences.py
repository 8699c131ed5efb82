"""The objective of DPO. A batch has two rows for each example, and `correct` marks the chosen one."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from zoray.model.forward.batch import Batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.objective import Losses, Objective
from zoray.step.rollouts.source import as_reference


class Preferences(Objective):
    """A pair is right if training has made its chosen completion gain more likelihood than the rejected one."""

    def __init__(self, beta: float) -> None:
        super().__init__()
        self._beta = beta

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Return the DPO loss of each pair."""
        trained = losses().sums
        with as_reference(model):
            return self.of_pairs(losses().sums - trained, batch)

    def of_pairs(self, gains: torch.Tensor, batch: Batch) -> RowLosses:
        """Return the losses of the pairs, from each row's log-likelihood less the reference's."""
        first, second = gains.view(-1, 2).unbind(1)
        correct = batch["correct"].view(-1, 2)
        margins = (first - second) * (correct[:, 0] - correct[:, 1])
        return RowLosses(-functional.logsigmoid(self._beta * margins), torch.ones_like(correct[:, 0]), margins > 0)
