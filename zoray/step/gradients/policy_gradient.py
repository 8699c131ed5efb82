"""`loss: policy_gradient`: a pass samples a group of completions for each prompt, scores it, and backpropagates it.

The advantage of a completion is its reward less the mean of its group, as in GRPO (Shao et al. 2024). Its tokens are
summed, as in Dr. GRPO (Liu et al. 2025). Each sample is used once, at the weights that generated it, so nothing is
clipped. A teacher adds an advantage of its own to each token.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean, pstdev
from typing import TYPE_CHECKING, Self, cast

from zoray.schema import RunConfig
from zoray.schema.backprop import LOSSES
from zoray.schema.tasks.reward import RewardTask
from zoray.step.gradients.losses import Loss, PassLoss
from zoray.step.records import PassResult
from zoray.step.rollouts.groups import Groups, Rollouts, TrainedRows

if TYPE_CHECKING:
    import torch

    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica

_LARGEST_RATIO = 2.0
"""Cap of the importance ratio, for a token that another engine sampled less often than torch would have."""

_SMALLEST_DEVIATION = 1e-4
"""Term that is added to the standard deviation by which rewards are divided."""


@dataclass(frozen=True)
class PolicyGradient(Loss[Rollouts]):
    """REINFORCE with the mean of a group as its baseline. The attributes are keys of the run file."""

    samples: int = 8
    temperature: float = 1.0
    beta: float = 0.0
    scale_rewards: str = "none"
    mask_truncated_completions: bool = False

    keys = LOSSES["policy_gradient"].keys
    rate_factor = LOSSES["policy_gradient"].rate_factor
    shares_prompts = True

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        task = cast(RewardTask, config.task)
        scale = config.scale_rewards
        masks = config.mask_truncated_completions
        return cls(task.samples, task.temperature, config.beta or 0.0, scale, masks)

    @classmethod
    def check(cls, config: RunConfig) -> None:
        LOSSES["policy_gradient"].check(config)

    def source(self) -> Groups:
        floor = _SMALLEST_DEVIATION if self.scale_rewards == "group" else None
        return Groups(self.samples, self.temperature, floor, self.mask_truncated_completions, bool(self.beta))

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Rollouts) -> PassLoss:
        """Return the surrogate loss, and report the negative reward."""
        import torch

        rewards = [reward for reward in batch.rewards if not math.isnan(reward)]
        total = self._surrogate(forward(batch.rows.batch).by_token, batch.rows) if batch.rows else torch.zeros(())
        if not rewards:
            return PassLoss(total, 0, math.nan, is_zero=True)
        return PassLoss(total, len(rewards), -fmean(rewards), is_zero=not batch.used, spread=pstdev(rewards))

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the negative rewards of greedy completions."""
        return Groups(self.samples).evaluate(replica, batch)

    @property
    def has_own_evaluation(self) -> bool:
        """Return whether a subclass measures something else than the rewards."""
        return type(self).evaluate is not PolicyGradient.evaluate

    def step_scale(self, passes: Sequence[PassResult], targets: Sequence[int], mean: float) -> float:
        """Divide by the standard deviation of all the step's rewards, with `scale_rewards: batch`."""
        if self.scale_rewards != "batch" or sum(targets) < 2:
            return 1.0
        spreads = [result.spread or 0.0 for result in passes]
        squares = math.fsum(
            count * (spread * spread + (result.loss - mean) * (result.loss - mean))
            for result, spread, count in zip(passes, spreads, targets, strict=True)
        )
        return 1 / (math.sqrt(squares / (sum(targets) - 1)) + _SMALLEST_DEVIATION)

    def defect(self, result: PassResult) -> str | None:
        is_valid = result.spread is not None and result.spread >= 0
        return None if is_valid else f"rewards with the standard deviation {result.spread}"

    def _surrogate(self, costs: torch.Tensor, rows: TrainedRows) -> torch.Tensor:
        """Return the scalar whose gradient is the policy's. `costs` has each token's negative log-likelihood."""
        weights = rows.advantages[:, None]
        if rows.by_token is not None:
            weights = weights + rows.by_token
        if rows.sampled is not None:
            weights = weights * (-costs.detach() - rows.sampled).exp().clamp(max=_LARGEST_RATIO)
        total = (weights * costs).sum()
        if rows.reference is None:
            return total
        return total + self.beta * (rows.counts[:, None] * self._kl_penalties(costs - rows.reference)).sum()

    def _kl_penalties(self, log_ratios: torch.Tensor) -> torch.Tensor:
        """Return each token's share of the KL term, from its log(reference / p).

        The gradient is log(p / reference) times that of log p: the unbiased gradient of KL(p || reference), and that
        of TRL's default `use_bias_correction_kl`.
        """
        return log_ratios.square() / 2
