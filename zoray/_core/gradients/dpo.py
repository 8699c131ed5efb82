"""`loss: dpo`: direct preference optimization (Rafailov et al. 2023), on a chosen and a rejected completion."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from zoray._core.gradients.losses import Loss, PassLoss, require_adapter
from zoray._core.rollouts.source import Compared, WithReference
from zoray._core.schema import RunConfig
from zoray._core.schema.section import invalid
from zoray._core.schema.tasks.supervised import MultipleChoiceTask

if TYPE_CHECKING:
    from zoray._core.forward.batch import Batch
    from zoray._core.forward.loss import RowLosses
    from zoray._core.gradients.preferences import Preferences


@dataclass(frozen=True)
class Dpo(Loss[Compared]):
    """The sigmoid loss. A higher `beta` keeps the model closer to the reference."""

    beta: float = 0.1

    keys = ("beta",)
    rate_factor = 0.5
    shares_prompts = True

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        return cls() if config.beta is None else cls(config.beta)

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse a run without pairs of answers, or without a reference."""
        task = config.task
        if not isinstance(task, MultipleChoiceTask) or isinstance(task.choices, str) or len(task.choices) != 2:
            has = f"the choices {task.choices}" if isinstance(task, MultipleChoiceTask) else f"kind {task.kind}"
            advice = "Name the columns chosen and rejected, and leave the task's other keys out (docs/tasks.md)."
            raise invalid("loss", f"DPO compares two columns of answers, and the task has {has}.", advice)
        super().check(config)
        require_adapter(config, "DPO")
        if config.beta == 0:
            raise invalid("beta", "With beta 0, DPO has no gradient.", "Leave beta out, for 0.1.")
        if config.lower_blocks == "spsa":
            raise invalid("lower_blocks", "lower_blocks spsa cannot train with DPO.", "Leave lower_blocks out.")

    def objective(self) -> Preferences:
        """Evaluate with the DPO loss too."""
        from zoray._core.gradients.preferences import Preferences

        return Preferences(self.beta)

    def source(self) -> WithReference:
        return WithReference()

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Compared) -> PassLoss:
        """Return the sum over the batch's pairs."""
        gains = batch.reference - forward(batch.batch).sums
        losses = self.objective().of_pairs(gains, batch.batch).sums
        return PassLoss(losses.sum(), len(losses), float(losses.detach().mean()))
