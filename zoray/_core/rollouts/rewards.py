"""The objective of a reward task: the loss of a completion is its negative reward."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from statistics import pstdev
from typing import Any

import torch
from torch import nn

from zoray._core.evaluation import CompletionReport
from zoray._core.forward.batch import Batch
from zoray._core.forward.loss import RowLosses
from zoray._core.forward.objective import Losses, Objective, references
from zoray._core.functions import SOURCE, implementation_of
from zoray._core.reward_process import Arguments
from zoray._core.rollouts.generator import Completion, Generator, Sampler
from zoray._core.rollouts.reward_functions import ARGUMENTS, Result, RewardFunction, weighted_sum
from zoray._core.rollouts.statistics import CompletionSums
from zoray._core.versions import versioned

_log = logging.getLogger(__name__)

__all__ = ["ARGUMENTS", "Rewarded"]

_MAX_REASONS = 20
"""One report lists at most so many different failures of the reward function."""


class Rewarded(Objective):
    """Generates completions, and scores them with reward functions.

    Where the function fails for a completion, the mean reward of the pass's other completions of that prompt is used.
    So the failure counts neither for nor against a direction.

    Args:
        generator: generates a completion for each row.
        name: names the reward function, or several.
        seconds: is the timeout of one call of it.
        folder: is `task.functions_dir`.
        weights: multiply what the functions return; default: 1 each.
        rules: is the run's `data_rules`.

    Attributes:
        sampler: Another engine that samples for a policy gradient, or None if the model does.
        completions: holds the completions of the latest batch.
        from_data: holds those of `ARGUMENTS` under which the first function gets the column of that name instead.

    Raises:
        ConfigError: the function cannot be imported.
    """

    needs_logits = False
    generates = True

    def __init__(
        self,
        generator: Generator,
        name: str | Sequence[str],
        seconds: float,
        folder: str | None = None,
        weights: Sequence[float] | None = None,
        rules: int = 3,
    ) -> None:
        super().__init__()
        self.generator = generator
        self.sampler: Sampler | None = None
        self.completions: list[str] = []
        names = [name] if isinstance(name, str) else name
        self.functions = [
            RewardFunction(implementation_of(function, rules), seconds, folder, weight)
            for function, weight in zip(names, weights or [1.0] * len(names), strict=True)
        ]
        self.from_data = self.functions[0].from_data
        sources = [function.process.identity.partition(SOURCE)[2] for function in self.functions]
        self._identity = f"reward {', '.join(names)}{SOURCE}{', '.join(sources)}"
        self._rules = rules
        self._sums = CompletionSums()
        self._report = CompletionReport()

    @property
    def identity(self) -> str:
        """Return the function, with a digest of its source."""
        return self._identity

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Generate completions and score them."""
        return self.losses_of(self.generator.complete(model, batch, self.generator.temperature), batch)

    def score_completions(self, answers: list[str], batch: Batch, tokens: list[list[int]] | None = None) -> RowLosses:
        """Return the negative rewards of completions.

        A row without a reward has the count 0; `outputs` are the row indices.

        Args:
            answers: holds the completion of each of the batch's prompts.
            tokens: are their token ids. By default the texts are tokenized.
        """
        answers = self._as_scored(answers)
        if tokens is None:
            tokens = self.generator.token_ids(answers)
        rewards = torch.tensor(self._score(answers, tokens, batch), dtype=torch.float64)
        for row in rewards.isnan().nonzero().flatten().tolist():
            same_prompt = batch["examples"].cpu() == batch["examples"][row].item()
            rewards[row] = rewards[same_prompt & ~rewards.isnan()].mean()  # NaN if there are none
        has_reward = ~rewards.isnan()
        return RowLosses(-rewards.nan_to_num(), has_reward.long(), outputs=torch.arange(len(answers)))

    def minimized(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Return the losses of one point of a pass, unchanged.

        The best and the worst point are noted for the report.
        """
        assert losses.outputs is not None
        first_row = int(losses.outputs[0])
        report = self._report
        if first_row == 0:  # a new pass
            report.best = (-math.inf, "")
            report.worst = (math.inf, "")
        point = (-losses.mean(), self.completions[first_row])
        report.best = max(report.best, point)
        report.worst = min(report.worst, point)
        return losses

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Generate and score completions of held-out prompts, as `forward` does."""
        return self.forward(model, batch, losses)

    def report(self) -> CompletionReport:
        """Return the statistics of the completions since the last call."""
        report = self._report
        report.tokens = self.generator.tokens
        self._report = CompletionReport(spread=report.spread)
        self.generator.tokens = 0
        return report

    def take_statistics(self) -> tuple[float, ...]:
        sums = self._sums
        self._sums = CompletionSums()
        return sums.numbers()

    @versioned("self._rules", rules_2="_rewards:stripped")
    def _as_scored(self, texts: list[str]) -> list[str]:
        return texts

    def losses_of(self, completions: Sequence[Completion], batch: Batch) -> RowLosses:
        return self.score_completions([each.text for each in completions], batch, [each.tokens for each in completions])

    def score_groups(self, completions: Sequence[Completion], batch: Batch, size: int) -> list[float]:
        """Return the rewards of a policy gradient's groups, or NaN, and note what the user is told of them."""
        texts = self._as_scored([each.text for each in completions])
        rewards = self._score(texts, [each.tokens for each in completions], batch)
        for first in range(0, len(rewards), size):
            different = {reward for reward in rewards[first : first + size] if not math.isnan(reward)}
            self._sums.groups += 1
            self._sums.silent_groups += len(different) < 2
        self._sums.cut += sum(each.is_cut for each in completions)
        self._sums.surprise -= sum(sum(each.logprobs) for each in completions)
        if scored := [(reward, text) for reward, text in zip(rewards, texts, strict=True) if not math.isnan(reward)]:
            self._report.best = max(scored)
            self._report.worst = min(scored)
        return rewards

    def _score(self, texts: list[str], tokens: list[list[int]], batch: Batch) -> list[float]:
        """Return the reward of each completion, or NaN."""
        self.completions = texts
        results = self._rewards(*self._arguments(texts, tokens, batch))
        self._record(results)
        self._sums.count_texts(texts)
        self._sums.tokens += sum(map(len, tokens))
        return [math.nan if isinstance(result, str) else result for result in results]

    def _rewards(self, arguments: Arguments, columns: Arguments) -> list[Result]:
        by_function = [function(arguments, columns) for function in self.functions]
        for number, results in enumerate(by_function):
            self._sums.count_rewards(number, [result for result in results if not isinstance(result, str)])
        return [weighted_sum(self.functions, results) for results in zip(*by_function, strict=True)]

    def _arguments(self, texts: list[str], tokens: list[list[int]], batch: Batch) -> tuple[Arguments, Arguments]:
        """Return `ARGUMENTS` and the columns of the data, each a list with an element per completion."""
        rows: list[Any] = references(batch)
        names = dict.fromkeys(name for _, cells in rows for name in cells)
        columns: dict[str, Sequence[Any]] = {name: [cells.get(name) for _, cells in rows] for name in names}
        prompts = [prompt for prompt, _ in rows]
        # As in TRL, the completion of a chat is a list of messages.
        completions = [
            text if isinstance(prompt, str) else [{"role": "assistant", "content": text}]
            for prompt, text in zip(prompts, texts, strict=True)
        ]
        return {"prompts": prompts, "answers": texts, "completions": completions, "completion_ids": tokens}, columns

    def _record(self, results: Sequence[float | str]) -> None:
        """Add to the report what the function returned: rewards, and the reasons for missing ones."""
        reasons = [result for result in results if isinstance(result, str)]
        rewards = [float(result) for result in results if not isinstance(result, str)]
        report = self._report
        report.answers += len(results)
        report.failed += len(reasons)
        report.spread = pstdev(rewards) if rewards else math.nan
        for reason in reasons:
            if reason not in report.reasons and len(report.reasons) < _MAX_REASONS:
                report.reasons.append(reason)
                _log.info("a completion has no reward: %s", reason)
