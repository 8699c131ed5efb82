"""The interface of an estimator: stage 3 of a step, which measures the gradient of a pass (micro-batch)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar, Protocol, Self

from zoray.ledger.header import Prepared
from zoray.schema.plan import Extent
from zoray.step.records import Work
from zoray.step.rollouts.source import Source

if TYPE_CHECKING:
    from torch import nn

    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica


class Data(Protocol):
    """The source of a replica's batches, on its device. `Batches` implements it for a run."""

    @property
    def device(self) -> str:
        """Return the name of that device, or nothing if it is not known."""

    def first(self) -> Batch:
        """Return the batch of the replica's self-check."""

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        """Return the batches of a pass."""

    def collate_ahead(self, step: int, number: int, extent: Extent | None) -> None:
        """Prepare what `of_pass` will probably be asked for next."""


class Estimator[Samples, Measured](ABC):
    """Measures the gradient of a pass, by SPSA or by backprop. It never changes the replica's weights.

    Attributes:
        sweeps_passes: Whether several passes can share one transfer of streamed or sharded weights. They must then be
            forwards without gradients, which change the model only as `zoray.shards.turns` allows.
        sweeps_evaluations: The same for eval batches.
    """

    sweeps_passes: ClassVar[bool] = False
    sweeps_evaluations: ClassVar[bool] = False

    @property
    def overlaps_passes(self) -> bool:
        """Return whether backward passes can follow each other through a pipeline (`zoray.shards.overlap`).

        Each must then make one backward pass, and decide nothing by the model's outputs, which only one shard has.
        """
        return False

    @property
    def takes_kernels(self) -> bool:
        """Return whether its passes may use a GPU's fused kernels (`model.gpu_path`), where the self-check agrees."""
        return False

    @property
    def replays(self) -> bool:
        """Return whether its passes may be replays too. Each must then run the model once, and sample nothing."""
        return False

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze the parameters that the run's `trainable` has selected, but that this estimator does not train.

        Args:
            new: Names of the parameters that the checkpoint did not have.
        """

    def unreached(self, replica: Replica) -> set[str]:
        """Return the names of the trained parameters that a backward pass does not reach."""
        return set()

    @abstractmethod
    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        """Run the self-check on a replica at step 0, and return the estimator's entries for the ledger's header.

        Args:
            header: The codec's entries for that header.

        Raises:
            ModelError, ConfigError: The estimator cannot train this model.
        """

    def for_ledger(self, header: Prepared) -> Self:
        """Return a copy of the estimator with the settings that the ledger's header recorded when the run began."""
        return self

    @abstractmethod
    def measure(self, replica: Replica, work: Work, source: Source[Samples]) -> Measured:
        """Run a pass, and return its slopes or its gradient, not yet quantized."""

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of a batch of held-out examples."""
        return replica.evaluate(batch)

    @property
    def has_own_evaluation(self) -> bool:
        """Return whether `evaluate` measures another quantity than `Replica.evaluate`. A faster way does not count."""
        return False

    @abstractmethod
    def plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        """Run a pass's batches through the plain model, as a baseline for timing.

        Returns:
            The baseline's name for reports, such as "forward passes".
        """
