"""The interface of an estimator."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Self

from zoray.ledger._header import Header
from zoray.schema import RunConfig
from zoray.schema.rules import EstimatorRules

if TYPE_CHECKING:
    from torch import nn

    from zoray.data.base import Task
    from zoray.forward.batch import Batch
    from zoray.forward.loss import RowLosses
    from zoray.memory.base import WeightStore
    from zoray.methods.base import State
    from zoray.methods.passes import PassResult
    from zoray.methods.step import StepUpdate
    from zoray.replica import Replica
    from zoray.update._optimizer_state import OptimizerState


class Estimator(EstimatorRules[RunConfig]):
    """Everything about a step that depends on how slopes are measured. It is immutable."""

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass takes another number of forwards than the others.

        The processes of a sharded replica gather weights from each other, so they cannot run it beside another pass.
        """
        return False

    @property
    def slope_bits(self) -> int | None:
        """Return the bits of a slope if passes send them in blocks, and None otherwise."""
        return None

    # On a replica

    def make_state(self, memory: WeightStore) -> OptimizerState | None:
        """Return what a replica keeps besides its weights, at step 0; None if commits hold the update itself."""
        return None

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze what `trainable` has selected and this estimator does not train.

        Args:
            new: holds the names of the parameters that the checkpoint did not have.
        """

    @abstractmethod
    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the batches of a pass. A batch that is used several times is the same object."""

    def first_batch(self, task: Task) -> Batch:
        """Return the batch for `prepare`."""
        return self.batches(task, 0, 0)[0]

    @abstractmethod
    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        """Make a replica at step 0 ready for passes. Return what the ledger's header must record for `for_ledger`.

        Raises:
            ModelError, ConfigError: the estimator cannot train this model.
        """

    @abstractmethod
    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        """Run a pass at the replica's weights, which are only read."""

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of a batch of held-out examples."""
        return replica.evaluate(batch)

    # On the coordinator

    def for_ledger(self, header: Header) -> Self:
        """Return the estimator with what `prepare` has recorded in a ledger's header.

        `measure` and `decide` need it.
        """
        return self

    @abstractmethod
    def decide(
        self,
        step: int,
        results: Sequence[PassResult],
        *,
        learning_rate: float,
        previous: bytes,
        weight_decay: float = 0.0,
        state: State = (),
    ) -> StepUpdate:
        """Return the commit of a step, from the results of its passes in their order.

        See `zoray.methods.step.decide_commit`.

        Raises:
            NumericsError: the update is too large for float32.
        """
