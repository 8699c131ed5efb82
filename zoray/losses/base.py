"""The interface of a loss."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, NamedTuple, Self

from zoray.schema import RunConfig
from zoray.schema.section import invalid

if TYPE_CHECKING:
    import torch

    from zoray.forward.batch import Batch
    from zoray.forward.loss import RowLosses
    from zoray.forward.objective import Objective
    from zoray.methods.passes import PassResult
    from zoray.replica import Replica


class PassLoss(NamedTuple):
    """The loss of a pass.

    Attributes:
        total: is the scalar that is backpropagated: a sum, not a mean.
        targets: counts the terms of that sum. A step divides by the targets of all its passes.
        reported: is the mean that the ledger and the metrics show. It may differ from what is backpropagated.
        is_zero: says that the pass has no gradient. It then sends no slopes, and has no vote in a robust mean.
        spread: reaches `Loss.step_scale` as the `noise` of the pass.
    """

    total: torch.Tensor
    targets: int
    reported: float
    is_zero: bool = False
    spread: float = math.nan


@dataclass(frozen=True)
class Loss(ABC):
    """Says what a backward pass minimizes. Only `compute` must be written. It must keep nothing between passes."""

    keys: ClassVar[tuple[str, ...]] = ()
    """These keys of the run file belong to it, and not to all losses."""

    rate_factor: ClassVar[float] = 1.0
    """It multiplies the optimizer's default learning rate."""

    shares_prompts: ClassVar[bool] = False
    """Several rows of a batch begin alike, and the model should read that part once."""

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        """Return the loss of a run."""
        return cls()

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Raise `invalid` for a run that has no such loss. By default, that is one without labeled targets."""
        advice = "Set estimator to spsa" + ("" if config.optimizer == "muon" else " and leave optimizer out")
        if not config.task.has_targets:
            what = f"A {config.task.metric.name} has no targets, which loss {config.loss} needs."
            raise invalid("loss", what, "Leave loss out.")
        if config.objective != "loss":
            what = f"The objective {config.objective} has no gradient, so only spsa can train on it."
            raise invalid(
                "estimator", what, f"{advice}, use method mezo and give a learning_rate; or leave objective out."
            )

    def batch(self, replica: Replica, step: int, batch: Batch) -> Batch:
        """Return the batch to backpropagate. No gradient is recorded yet, so a loss may sample from the model here."""
        return batch

    @abstractmethod
    def compute(self, forward: Callable[[Batch], RowLosses], batch: Batch) -> PassLoss:
        """Return the loss of a batch. `forward` runs the model, and gives each example's negative log-likelihood."""

    def objective(self) -> Objective | None:
        """Return an objective that compares all choices of an example; None keeps the task's."""
        return None

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return what the task's objective says of held-out examples."""
        return replica.sketcher(batch).evaluate(batch)

    def step_scale(self, passes: Sequence[PassResult], targets: Sequence[int], mean: float) -> float:
        """Return a factor for a step's gradient, from its passes, their targets, and the mean that they report."""
        return 1.0
