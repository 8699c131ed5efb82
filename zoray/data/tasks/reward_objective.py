"""The objective of a reward task: the loss of a completion is its negative reward."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from statistics import pstdev
from typing import Any

import torch
from torch import nn

from zoray.data.generator import Generator
from zoray.data.tokens import token_ids
from zoray.evaluation import CompletionReport
from zoray.forward.batch import Batch
from zoray.forward.loss import RowLosses
from zoray.forward.objective import Losses, Objective, references
from zoray.reward_process import RewardProcess

_log = logging.getLogger(__name__)

ARGUMENTS = ("prompts", "answers", "completions", "completion_ids")
"""What a reward function gets besides the columns of the data."""

_MAX_REASONS = 20
"""One report lists at most so many different failures of the reward function."""


class Rewarded(Objective):
    """Generates completions, and scores them with a reward function.

    Where the function fails for a completion, the mean reward of the pass's other completions of that prompt is used.
    So the failure counts neither for nor against a direction.

    Args:
        generator: generates a completion for each row.
        name: names the reward function.
        seconds: is the timeout of one call of it.
        folder: is `task.functions_dir`.

    Attributes:
        completions: holds the completions of the latest batch.
        from_data: holds those of `ARGUMENTS` under which the function gets the column of that name instead.

    Raises:
        ConfigError: the function cannot be imported.
    """

    needs_logits = False
    generates = True

    def __init__(self, generator: Generator, name: str, seconds: float, folder: str | None = None) -> None:
        super().__init__()
        self.generator = generator
        self.completions: list[str] = []
        self.from_data: set[str] = set()
        self._rewards = RewardProcess(name, seconds, folder)
        self._identity = f"reward {self._rewards.identity}"
        self._report = CompletionReport()

    @property
    def identity(self) -> str:
        """Return the function, with a digest of its source."""
        return self._identity

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Generate completions and score them."""
        texts, tokens = self.generator.generate(model, batch, self.generator.temperature)
        return self.score_completions(texts, batch, tokens)

    def score_completions(self, answers: list[str], batch: Batch, tokens: list[list[int]] | None = None) -> RowLosses:
        """Return the negative rewards of completions.

        A row without a reward has the count 0; `outputs` are the row indices.

        Args:
            answers: holds the completion of each of the batch's prompts.
            tokens: are their token ids. By default the texts are tokenized.
        """
        self.completions = answers
        if tokens is None:
            tokens = token_ids(self.generator.tokenizer, answers)
        results = self._rewards(self._arguments(answers, tokens, batch))
        self._record(results)
        values = [math.nan if isinstance(result, str) else result for result in results]
        rewards = torch.tensor(values, dtype=torch.float64)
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

    def _arguments(self, texts: list[str], tokens: list[list[int]], batch: Batch) -> dict[str, Sequence[Any]]:
        """Return the keyword arguments of the reward function, each a list with an element per completion."""
        rows: list[Any] = references(batch)
        names = dict.fromkeys(name for _, cells in rows for name in cells)
        columns: dict[str, Sequence[Any]] = {name: [cells.get(name) for _, cells in rows] for name in names}
        prompts = [prompt for prompt, _ in rows]
        # As in TRL, the completion of a chat is a list of messages.
        completions = [
            text if isinstance(prompt, str) else [{"role": "assistant", "content": text}]
            for prompt, text in zip(prompts, texts, strict=True)
        ]
        arguments = columns | {
            "prompts": prompts,
            "answers": texts,
            "completions": completions,
            "completion_ids": tokens,
        }
        return arguments | {name: columns[name] for name in self.from_data & columns.keys()}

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
