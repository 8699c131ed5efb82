"""The interface of an estimator."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar, Generic, Protocol, Self, TypeVar

from zoray._core.ledger.header import Prepared
from zoray._core.pacing.pace import Extent
from zoray._core.records import Work
from zoray._core.rollouts.source import Samples, Source

if TYPE_CHECKING:
    from torch import nn

    from zoray._core.forward.batch import Batch
    from zoray._core.forward.loss import RowLosses
    from zoray._core.replica import Replica

Measured = TypeVar("Measured")


class Data(Protocol):
    """The examples of a replica, on its device. A run has `Batches`."""

    def first(self) -> Batch:
        """Return the batch on which the replica tries its model."""

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        """Return the batches of a pass."""


class Estimator(ABC, Generic[Samples, Measured]):
    """Measures a pass on a replica, whose weights it only reads.

    Attributes:
        sweeps_passes, sweeps_evaluations: Whether these can take turns at the model's blocks. They must then be
            forwards without gradients, which follow the rule of `zoray._core.memory.turns`.
    """

    sweeps_passes: ClassVar[bool] = False
    sweeps_evaluations: ClassVar[bool] = False

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze what `trainable` has selected and this estimator does not train.

        Args:
            new: Names of the parameters that the checkpoint did not have.
        """

    def unreached(self, replica: Replica) -> set[str]:
        """Return the names of the trained parameters that a backward pass does not reach."""
        return set()

    @abstractmethod
    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        """Make a replica at step 0 ready for passes. Return what the ledger must record besides the codec's `header`.

        Raises:
            ModelError, ConfigError: The estimator cannot train this model.
        """

    def for_ledger(self, header: Prepared) -> Self:
        """Return the estimator with what was recorded when the run began."""
        return self

    @abstractmethod
    def measure(self, replica: Replica, work: Work, source: Source[Samples]) -> Measured:
        """Run a pass."""

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of a batch of held-out examples."""
        return replica.evaluate(batch)

    @property
    def has_own_evaluation(self) -> bool:
        """Return whether `evaluate` measures something else than `Replica.evaluate`, and not only faster."""
        return False

    @abstractmethod
    def plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        """Run the rows of a pass without directions, as a baseline for its time. Return the name of such passes."""
