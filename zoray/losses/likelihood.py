"""`loss: likelihood`: the cross entropy of the task's targets."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from zoray.losses.base import Loss, PassLoss

if TYPE_CHECKING:
    from zoray.forward.batch import Batch
    from zoray.forward.loss import RowLosses


class Likelihood(Loss):
    """Weighs all targets of a step equally, however they are divided into passes."""

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Batch) -> PassLoss:
        """Return the sum over the batch's targets."""
        losses = forward(batch)
        total = losses.sums.sum()
        targets = losses.counts.sum()
        return PassLoss(total, int(targets), float(total.detach() / targets))
