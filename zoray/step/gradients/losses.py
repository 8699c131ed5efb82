"""What a backward pass minimizes: the interface of a loss, and the cross entropy."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self, cast

from zoray.schema import RunConfig
from zoray.schema.backprop import LOSSES, LossClass
from zoray.step.rollouts.source import Examples, Source

if TYPE_CHECKING:
    import torch

    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.forward.objective import Objective
    from zoray.model.replica import Replica
    from zoray.step.records import PassResult


class PassLoss(NamedTuple):
    """The loss of a pass (micro-batch), as `Loss.compute` returns it.

    Attributes:
        total: Scalar that is backpropagated: a sum, not a mean.
        targets: Number of terms in that sum, such as tokens. A step divides its gradient by the targets of all passes.
        reported: Mean loss that the ledger and the metrics show. It may differ from what is backpropagated. This and
            `targets` may be scalar tensors, so that the host need not wait for a GPU before the backward pass.
        is_zero: Whether the gradient is zero, as with equal rewards. The pass then sends none, and a trimmed mean or
            median ignores it. Default: False.
        spread: Standard deviation of the values behind `reported`, for `Loss.step_scale`. Default: NaN.

    Example:
        The mean over all tokens, as `loss: likelihood` computes it:

        >>> losses = zoray.RowLosses(sums=torch.tensor([6.0, 4.0]), counts=torch.tensor([3, 1]))
        >>> zoray.PassLoss(total=losses.sums.sum(), targets=int(losses.counts.sum()), reported=losses.mean())
        PassLoss(total=tensor(10.), targets=4, reported=2.5, is_zero=False, spread=nan)
    """

    total: torch.Tensor
    targets: int | torch.Tensor
    reported: float | torch.Tensor
    is_zero: bool = False
    spread: float = math.nan


@dataclass(frozen=True)
class Loss[Samples](LossClass, ABC):
    """Base class of losses. A loss works with every optimizer.

    A subclass writes `compute`, and may override the other methods. It must keep nothing between passes: any replica
    may run any pass, also twice.

    Attributes:
        keys: Keys of the run file that only this loss uses. Default: none.
        rate_factor: Multiplier of the optimizer's default learning rate. Default: 1.
        shares_prompts: Whether rows have a shared prefix, which the model should process once. Default: False.

    Example:
        A loss that weighs all examples equally, however many tokens they have. A run takes it as `loss=PerExample`.

        >>> class PerExample(zoray.Loss):
        ...     def compute(self, forward, batch):
        ...         losses = forward(batch)
        ...         means = losses.sums / losses.counts
        ...         return zoray.PassLoss(total=means.sum(), targets=len(means), reported=means.mean().item())
        >>> PerExample().compute(zoray.Replica(model).evaluate, batch).targets  # the batch has two rows
        2
    """

    keys: ClassVar[tuple[str, ...]] = ()
    rate_factor: ClassVar[float] = 1.0
    shares_prompts: ClassVar[bool] = False

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        """Create the loss from a run's configuration. By default, call the class without arguments."""
        return cls()

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Raise `ValueError` if a run cannot use this loss. By default, refuse a task without labeled targets."""
        LOSSES["likelihood"].check(config)

    def batch(self, replica: Replica, step: int, batch: Batch) -> Batch:
        """Return the batch for `compute`, by default unchanged. The model may run here, without gradients."""
        return batch

    def source(self) -> Source[Samples]:
        """Return the samples stage, which produces the second argument of `compute`. By default, it calls `batch`."""
        return cast(Source[Samples], Examples(self.batch))

    @abstractmethod
    def compute(self, forward: Callable[[Batch], RowLosses], batch: Samples) -> PassLoss:
        """Return the loss of a pass.

        Args:
            forward: Function that runs the model on a batch. Its `RowLosses` are negative log-likelihoods.
            batch: Tensors by name, as the method `batch` has returned them.
        """

    def objective(self) -> Objective | None:
        """Return an objective that replaces the task's, or None. DPO has one, so that its eval loss is DPO's too."""
        return None

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of held-out examples. By default they are those of the task."""
        return replica.backward_runner(batch).evaluate(batch)

    @property
    def has_own_evaluation(self) -> bool:
        """Return whether a subclass has overridden `evaluate`, so that the eval loss is not the task's."""
        return type(self).evaluate is not Loss.evaluate

    def step_scale(self, passes: Sequence[PassResult], targets: Sequence[int], mean: float) -> float:
        """Return a factor by which the coordinator multiplies a step's gradient. Default: 1.

        It can normalize over the whole step, as in dividing by the standard deviation of all rewards.

        Args:
            passes: The message of each pass, with its `loss` and `spread`.
            targets: Number of targets in each pass.
            mean: Mean loss of the step.
        """
        return 1.0

    def defect(self, result: PassResult) -> str | None:
        """Return a text that says what a pass's message lacks for `step_scale`, or None if it lacks nothing."""
        return None


class Likelihood(Loss[Any]):
    """`loss: likelihood`: the cross entropy, averaged over all targets of a step, and not pass by pass."""

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Batch) -> PassLoss:
        """Return the cross entropy, summed over the batch's targets."""
        losses = forward(batch)
        total = losses.sums.sum()
        targets = losses.counts.sum()
        return PassLoss(total, targets, total.detach() / targets)
