"""`loss: dpo`: direct preference optimization (Rafailov et al. 2023), on a chosen and a rejected completion."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from zoray.schema import RunConfig
from zoray.schema.backprop import LOSSES
from zoray.step.gradients.losses import Loss, PassLoss
from zoray.step.rollouts.source import Compared, WithReference

if TYPE_CHECKING:
    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.step.gradients.preferences import Preferences


@dataclass(frozen=True)
class Dpo(Loss[Compared]):
    """The sigmoid loss. A higher `beta` keeps the model closer to the reference."""

    beta: float = 0.1

    keys = LOSSES["dpo"].keys
    rate_factor = LOSSES["dpo"].rate_factor
    shares_prompts = True

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        return cls() if config.beta is None else cls(config.beta)

    @classmethod
    def check(cls, config: RunConfig) -> None:
        LOSSES["dpo"].check(config)

    def objective(self) -> Preferences:
        """Evaluate with the DPO loss too."""
        from zoray.step.gradients.preferences import Preferences

        return Preferences(self.beta)

    def source(self) -> WithReference:
        return WithReference()

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Compared) -> PassLoss:
        """Return the sum over the batch's pairs."""
        gains = batch.reference - forward(batch.batch).sums
        losses = self.objective().of_pairs(gains, batch.batch).sums
        return PassLoss(losses.sum(), len(losses), losses.detach().mean())
