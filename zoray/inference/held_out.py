"""A run's objective on held-out batches. It is computed as in the run, so a step gets the figures that it recorded."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy

from zoray.ledger.header import Header
from zoray.model.forward.batch import Batch, resize_batch, shorten_rows
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.objective import Objective
from zoray.model.replica import Replica
from zoray.schema import RunConfig
from zoray.step.recipe import make_recipe

_CHECKED_TOKENS = 16


class HeldOut:
    """Computes the losses of held-out batches.

    Args:
        replica: A replica that has evaluated nothing. It stays so, and can serve another task afterwards.
        earlier: One for the same model and keys, with other data. What it has found out is not checked again.
    """

    def __init__(
        self, replica: Replica, config: RunConfig, header: Header, objective: Objective, earlier: HeldOut | None = None
    ) -> None:
        self._replica = copy(replica)
        self._replica.objective = objective
        self.loss_function: Callable[[Batch], RowLosses] | None = None
        if earlier and earlier.loss_function:
            self._replica.use_loss_function(earlier.loss_function)
        self._estimator = make_recipe(config).estimator
        self._header = header

    def plain_losses(self, batch: Batch) -> RowLosses:
        """Return the objective of each row, without what the run's estimator makes of it."""
        self._check(batch)
        return self._replica.evaluate(batch)

    def losses(self, batch: Batch) -> RowLosses:
        """Return what the run's evaluations report of each row."""
        if not (self._estimator.has_own_evaluation or "prefix_tree" in self._header):
            return self.plain_losses(batch)
        self._check(batch)
        return self._estimator.for_ledger(self._header).evaluate(self._replica, batch)

    def _check(self, batch: Batch) -> None:
        """Find out how the model computes its loss. That takes three forwards, so it gets a few tokens of one row."""
        if self.loss_function is None:
            self.loss_function = self._replica.loss_function(shorten_rows(resize_batch(batch, 1), _CHECKED_TOKENS))
