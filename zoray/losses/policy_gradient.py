"""`loss: policy_gradient`: a pass samples a group of completions for each prompt, scores it, and backpropagates it.

The advantage of a completion is its reward less the mean of its group, as in GRPO (Shao et al. 2024). Its tokens are
summed, as in Dr. GRPO (Liu et al. 2025). Each sample is used once, at the weights that generated it, so nothing is
clipped.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import fmean, pstdev
from typing import TYPE_CHECKING, Any, Self

from zoray.compat._rules import versioned
from zoray.losses._reference import reference_losses, require_adapter
from zoray.losses.base import Loss, PassLoss
from zoray.methods.passes import PassResult
from zoray.schema import RewardTask, RunConfig
from zoray.schema.section import invalid

if TYPE_CHECKING:
    import torch

    from zoray.data.generator import _Completion
    from zoray.forward.batch import Batch
    from zoray.forward.loss import RowLosses
    from zoray.replica import Replica

_LARGEST_RATIO = 2.0
"""A token counts at most so many times if another engine sampled it less often than torch would have."""

_SMALLEST_DEVIATION = 1e-4
"""It is added to the standard deviation by which rewards are divided."""


@dataclass(frozen=True)
class PolicyGradient(Loss):
    """REINFORCE with the mean of a group as its baseline. The attributes are keys of the run file."""

    samples: int = 8
    temperature: float = 1.0
    beta: float = 0.0
    scale_rewards: str = "none"
    mask_truncated_completions: bool = False
    data_rules: int = field(default=4, kw_only=True)

    keys = ("beta", "scale_rewards", "mask_truncated_completions")
    rate_factor = 1 / 10
    shares_prompts = True

    @classmethod
    def from_config(cls, config: RunConfig) -> Self:
        """Return the loss of a run."""
        task: Any = config.task
        scale = config.scale_rewards
        masks = config.mask_truncated_completions
        return cls(task.samples, task.temperature, config.beta or 0.0, scale, masks, data_rules=config.data_rules)

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse a run without rewards or without groups, and keys that contradict each other."""
        task = config.task
        if not isinstance(task, RewardTask):
            what = f"A policy gradient needs rewards, and task.kind is {task.kind}."
            raise invalid("loss", what, "Leave loss out, or name a function in task.reward.")
        if task.samples < 2:
            what = "A policy gradient compares the completions of a prompt, and task.samples (num_generations) is 1."
            raise invalid("task.samples", what, "Leave it and task.temperature out, for 8 samples at temperature 1.")
        if config.lower_blocks == "spsa":
            raise invalid("lower_blocks", "lower_blocks spsa needs a loss, not a reward.", "Leave lower_blocks out.")
        if config.beta:
            require_adapter(config, f"beta {config.beta:g}")
            if config.scale_rewards == "batch":
                what = "scale_rewards batch divides a whole step by one number, which would change the KL term too."
                raise invalid("scale_rewards", what, "Set it to group or none, or leave beta out.")

    def batch(self, replica: Replica, step: int, batch: Batch) -> Batch:
        """Sample and score the prompts' groups. Return all `_rewards`, and the completions that have a gradient."""
        import torch

        from zoray.losses._groups import training_rows
        from zoray.losses._sampling import prompt_tokens, sample, with_samples

        objective: Any = replica.objective
        rows = with_samples(batch, self.samples, replica.directions.run_seed, step)
        completions = sample(replica, objective.generator, rows, self.temperature)
        rewards = replica.memory.together(lambda: objective._score_groups(completions, rows, self.samples))
        samples = list(zip(prompt_tokens(rows), completions, self._advantages(rewards), strict=True))
        used = [triple for triple, reward in zip(samples, rewards, strict=True) if self._counts(*triple[1:], reward)]
        scored = {"_rewards": torch.tensor(rewards, dtype=torch.float64), "_used": torch.tensor(len(used))}
        if not replica.memory.total(len(used)):
            return scored
        # All processes of a sharded replica must take part in the backward pass of any.
        trained = training_rows(used or samples[:1]) | scored | {"_temperature": torch.tensor(self.temperature)}
        trained = {name: tensor.to(batch["input_ids"].device) for name, tensor in trained.items()}
        if replica._sampler is None:
            del trained["_sampled"]
        if self.beta:
            trained["_reference"] = reference_losses(replica, trained).by_token
        return trained

    def compute(self, forward: Callable[[Batch], RowLosses], batch: Batch) -> PassLoss:
        """Return the surrogate loss, and report the negative reward."""
        rewards = [reward for reward in batch["_rewards"].tolist() if not math.isnan(reward)]
        total = batch["_rewards"].new_zeros(())
        if "labels" in batch:
            costs = forward(batch).by_token
            weights = batch["_advantages"][:, None]
            if "_sampled" in batch:
                weights = weights * (-costs.detach() - batch["_sampled"]).exp().clamp(max=_LARGEST_RATIO)
            total = (weights * costs).sum()
            if self.beta:
                penalties = self._kl_penalties(costs - batch["_reference"])
                total = total + self.beta * (batch["_counts"][:, None] * penalties).sum()
        if not rewards:
            return PassLoss(total, 0, math.nan, is_zero=True)
        return PassLoss(total, len(rewards), -fmean(rewards), is_zero=not batch["_used"], spread=pstdev(rewards))

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the negative rewards of greedy completions."""
        from zoray.losses._sampling import sample

        objective: Any = replica.objective
        losses: RowLosses = objective._losses(sample(replica, objective.generator, batch, 0.0), batch)
        return losses

    def step_scale(self, passes: Sequence[PassResult], targets: Sequence[int], mean: float) -> float:
        """Divide by the standard deviation of all the step's rewards, with `scale_rewards: batch`."""
        if self.scale_rewards != "batch" or sum(targets) < 2:
            return 1.0
        squares = math.fsum(
            count * (result.noise * result.noise + (result.loss - mean) * (result.loss - mean))
            for result, count in zip(passes, targets, strict=True)
        )
        return 1 / (math.sqrt(squares / (sum(targets) - 1)) + _SMALLEST_DEVIATION)

    @versioned("self.data_rules", rules_3="_policy_gradient:kl_penalties")
    def _kl_penalties(self, log_ratios: torch.Tensor) -> torch.Tensor:
        """Return each token's share of the KL term, from its log(reference / p).

        The gradient is log(p / reference) times that of log p: the unbiased gradient of KL(p || reference), and that
        of TRL's default `use_bias_correction_kl`.
        """
        return log_ratios.square() / 2

    def _advantages(self, rewards: Sequence[float]) -> list[float]:
        from zoray.losses._groups import advantages

        floor = _SMALLEST_DEVIATION if self.scale_rewards == "group" else None
        groups = (rewards[first : first + self.samples] for first in range(0, len(rewards), self.samples))
        return [advantage for group in groups for advantage in advantages(group, floor)]

    def _counts(self, completion: _Completion, advantage: float, reward: float) -> bool:
        """Return whether a sample adds to the gradient."""
        if math.isnan(reward) or (completion.is_cut and self.mask_truncated_completions):
            return False
        return bool(advantage or self.beta)
