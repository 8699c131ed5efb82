"""The class `zoray.data.load.Batches` of release 0.2.0."""

from __future__ import annotations

from torch import nn

from zoray._core import batches
from zoray._core.data.base import Task
from zoray._core.forward.batch import Batch
from zoray._core.loading.load import make_batches
from zoray._core.pacing.pace import Extent
from zoray._core.schema import RunConfig


class Batches(batches.Batches):
    """Wraps what `zoray._core.loading.load.make_batches` returns, whose class depends on the run's trainable."""

    def __init__(self, config: RunConfig, task: Task, model: nn.Module, device: str = "cpu") -> None:
        super().__init__(config, task, device)
        self._batches = make_batches(config, task, model, device)

    def first(self) -> Batch:
        """Return the batch of a replica's self-check."""
        return self._batches.first()

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        """Return a batch for each direction of a pass."""
        return self._batches.of_pass(step, number, extent)

    def of_evaluation(self, number: int) -> Batch:
        """Return batch `number` of an evaluation."""
        return self._batches.of_evaluation(number)
