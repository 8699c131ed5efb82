"""The losses of release 0.3.0. They kept their samples in the batch, and their spread in a message's `noise`."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from zoray._core.gradients import dpo, losses, policy_gradient
from zoray._core.gradients.losses import PassLoss
from zoray._core.records import PassResult
from zoray._core.rollouts.groups import Rollouts, TrainedRows
from zoray._core.rollouts.source import Compared, Examples, Source

if TYPE_CHECKING:
    from zoray._core.forward.batch import Batch
    from zoray._core.forward.loss import RowLosses
    from zoray._core.replica import Replica

__all__ = ["Dpo", "Likelihood", "Loss", "PassLoss", "PolicyGradient", "as_core", "as_released"]


def as_released(result: PassResult) -> PassResult:
    """Return a message that has its figures also in the fields that they once shared."""
    return replace(
        result,
        scale=result.scale or result.gradient_rms or 0.0,
        noise=result.noise if result.spread is None else result.spread,
        statistics=result.statistics if result.epsilon is None else (result.epsilon,),
    )


def as_core(result: PassResult) -> PassResult:
    """Return a message with the figures of a backward pass in their own fields."""
    if result.sketches is None or result.slopes:
        return result
    spread = result.spread if math.isnan(result.noise) else result.noise
    return replace(result, gradient_rms=result.scale or result.gradient_rms, spread=spread)


class Loss(losses.Loss[Any]):
    """A loss whose `step_scale` finds each pass's spread as its `noise`."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        if (own := vars(cls).get("step_scale")) is not None:

            @functools.wraps(own)
            def step_scale(self: Loss, passes: Sequence[PassResult], targets: Sequence[int], mean: float) -> Any:
                return own(self, list(map(as_released, passes)), targets, mean)

            cls.step_scale = step_scale  # type: ignore[method-assign,assignment]


class Likelihood(Loss, losses.Likelihood):
    """The cross entropy."""


class Dpo(Loss, dpo.Dpo):
    """DPO, with the reference's scores under `_reference`."""

    def source(self) -> Any:
        """Return the source that calls `batch`."""
        return Examples(self.batch)

    def batch(self, replica: Replica, step: int, batch: Batch) -> Batch:
        """Add the reference's negative log-likelihoods."""
        replica.backward_runner(batch)
        return {**batch, "_reference": super().source().samples(replica, step, batch).reference}

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Any) -> PassLoss:
        """Return the sum over the batch's pairs."""
        return super().compute(forward, Compared(batch, batch["_reference"]))


@dataclass(frozen=True)
class _Started(Examples):
    """Calls a loss's `batch`, and starts what the source behind that needs."""

    behind: Source[Any] | None = None

    def start(self, replica: Replica) -> None:
        assert self.behind is not None
        self.behind.start(replica)


class PolicyGradient(Loss, policy_gradient.PolicyGradient):
    """The policy gradient, with `_rewards`, `_advantages` and the like in its batch."""

    def source(self) -> Any:
        """Return the source that calls `batch`."""
        return _Started(self.batch, super().source())

    def batch(self, replica: Replica, step: int, batch: Batch) -> Batch:
        """Sample and score the prompts' groups. Return all `_rewards`, and the completions that have a gradient."""
        import torch

        replica.backward_runner(batch)
        rewards, used, rows = super().source().samples(replica, step, batch)
        device = batch["input_ids"].device
        scored = {"_rewards": torch.tensor(rewards, dtype=torch.float64, device=device)}
        scored["_used"] = torch.tensor(used, device=device)
        if rows is None:
            return scored
        fields = {f"_{name}": getattr(rows, name) for name in TrainedRows._fields[1:]}
        return {**rows.batch, **scored, **{name: value for name, value in fields.items() if value is not None}}

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Any) -> PassLoss:
        """Return the surrogate loss, and report the negative reward."""
        fields = [batch.get(f"_{name}") for name in TrainedRows._fields[1:]]
        rows = TrainedRows(batch, *fields) if "labels" in batch else None
        return super().compute(forward, Rollouts(batch["_rewards"].tolist(), int(batch["_used"]), rows))

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the negative rewards of greedy completions."""
        replica.backward_runner(batch)
        return super().evaluate(replica, batch)

    @property
    def has_own_evaluation(self) -> bool:
        """Return whether a subclass measures something else than the rewards."""
        return type(self).evaluate is not PolicyGradient.evaluate

    def step_scale(self, passes: Sequence[PassResult], targets: Sequence[int], mean: float) -> float:
        """Divide by the standard deviation of all the step's rewards, with `scale_rewards: batch`."""
        return super().step_scale(list(map(as_core, passes)), targets, mean)
