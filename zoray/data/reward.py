"""`kind: reward`: a language model answers prompts, and a Python function rates the answers."""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Iterable, Iterator, Sequence
from statistics import pstdev
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from zoray.data.base import Task, WeightedBatch
from zoray.data.examples import Examples
from zoray.data.generation import Generator
from zoray.data.messages import Message
from zoray.data.source import Cells
from zoray.data.tokens import token_ids
from zoray.errors import ConfigError, DataError
from zoray.evaluation import AnswerReport
from zoray.forward.loss import Batch, RowLosses
from zoray.forward.objective import Losses, Objective, references
from zoray.functions import import_function
from zoray.reward_process import RewardProcess
from zoray.schema import RunConfig

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_log = logging.getLogger(__name__)

ANSWERS_PER_PROMPT = 4
"""Answers to a prompt that are compared for a policy gradient."""

_GIVEN = ("prompts", "answers", "completions", "completion_ids")
"""What a reward function gets besides the columns of the data."""


class Reward(Task):
    """An example is a prompt, in the model's chat template if it has one.

    Batches have `prompt_ids` and `prompt_mask` (rows, width), padded on the left; `references` (rows, bytes): the
    prompt and the row's columns as JSON; `examples` (rows,): the prompt's number; and `draws` (rows,): the seed
    of each answer, if there is a temperature. In training, each prompt has `samples` rows. `input_ids` and `labels` are
    the prompt too, and serve only to check the fast paths.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self._seed, self._pass_rows = config.seed, 2 * config.directions_per_pass * config.per_direction_batch_size
        super().__init__(config, tokenizer)
        task = self.settings
        write = Generator(tokenizer, self.pad_id, task.max_new_tokens, task.stop, task.temperature)
        self.objective = Rewarded(write, task.reward, task.reward_timeout, task.functions_dir)
        self._check_columns(self.objective)

    def batch(self, ids: Iterable[int], step: int = 0) -> Batch:
        """The prompts of those indices, each `samples` times; every step draws other answers."""
        found = super().batch([each for each in ids for _ in range(self.settings.samples)])
        return {**found, "draws": found["draws"] + (step + 1) * 1_000_003 * len(self._train)}

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """See the class."""
        tokens, number = examples.lists("tokens", ids), torch.tensor(ids)
        sample = torch.arange(len(ids)) % (self.settings.samples if training else 1)
        return {
            **self.padded(tokens, examples.integers("start", ids)),
            **self.prompts(tokens),
            "references": pad_sequence(examples.lists("references", ids), batch_first=True).long(),
            "examples": number,
            "draws": (number * self.settings.samples + sample) + self._seed % (1 << 32),
        }

    def sampled_answers(self, model: Any, ids: Sequence[int], rows: int) -> Iterator[tuple[Batch, torch.Tensor]]:
        """Sample four answers to each of some prompts, at temperature 1.

        Yields:
            Batches of `rows` answers as labels, and their advantages: the reward less the prompt's mean reward, at
            most 1 in size. Losses weighted by them give the policy gradient (REINFORCE).
        """
        assert isinstance(self.objective, Rewarded)
        ids = [each for each in ids for _ in range(ANSWERS_PER_PROMPT)]
        batch = super().batch(ids)
        batch = {**batch, "draws": batch["draws"] * len(ids) + torch.arange(len(ids))}
        texts, answers = [], []
        for first in range(0, len(ids), self._pass_rows):
            some = {name: each[first : first + self._pass_rows].to(model.device) for name, each in batch.items()}
            found = self.objective.write.answers(model, some, 1.0)
            texts += found[0]
            answers += found[1]
        rewards = -self.objective.rated(texts, batch, answers).sums.view(-1, ANSWERS_PER_PROMPT)
        advantages = (rewards - rewards.mean(1, keepdim=True)).flatten()
        advantages /= advantages.abs().max().clamp(1e-9)
        prompts = zip(batch["prompt_ids"], batch["prompt_mask"].bool(), answers, strict=True)
        tokens = [torch.cat([prompt[mask], torch.tensor(answer)]) for prompt, mask, answer in prompts]
        for part in (slice(first, first + rows) for first in range(0, len(ids), rows)):
            yield self.padded(tokens[part], batch["prompt_mask"][part].sum(1)), advantages[part]

    def gradient_batches(self, model: Any, ids: npt.NDArray[np.int64], rows: int) -> list[WeightedBatch]:
        """As many of the model's own completions as there are `ids`, weighted by their advantages."""
        return list(self.sampled_answers(model, ids[: len(ids) // ANSWERS_PER_PROMPT].tolist(), rows))

    def no_gradient(self) -> DataError:
        """See the base class."""
        what = "The completions of a prompt all got the same reward, or none. They give no bases for subspace adapters."
        advice = "Reward what is partly right, or use trainable: {lora: {r: 1, target_modules: all-linear}}."
        return DataError(what, where="task.reward", advice=advice)

    def _check_columns(self, rewarded: Rewarded) -> None:
        """Refuse a reward function that needs a column which the data do not have."""
        first = [self.batch([0]), *([self.eval_batch(0)] if self.eval_batches else [])]
        found = [rows_of(batch)[0][1] for batch in first]
        cells = [name for name in found[0] if name in found[-1]]
        function = self.settings.reward
        parameters = inspect.signature(
            import_function(function, "task.reward", self.settings.functions_dir)[0]
        ).parameters
        # A function for TRL may mean the data by `answers`, and one that takes `answers` may mean them by TRL's names.
        for_trl = "completions" in parameters and not ("answers" in parameters and "completions" in cells)
        rewarded.from_data = {"answers"} & set(cells) if for_trl else {"completions", "completion_ids"} & set(cells)
        for name in sorted(set(_GIVEN).intersection(cells) - rewarded.from_data):
            self.warnings.append(
                f"The reward function gets the model's {name}, and not the column {name!r} of the data."
            )
        takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
        if not takes_any and parameters.keys().isdisjoint(_GIVEN[1:]):
            advice = "Let it take `completions` or `answers`."
            raise ConfigError(f"{function} does not take the answers.", where="task.reward", advice=advice)
        for name, parameter in parameters.items():
            many = parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
            if name not in (*cells, *_GIVEN) and parameter.default is parameter.empty and not many:
                what = f"{function} needs {name!r}; there are {', '.join(_GIVEN)}, and the columns {', '.join(cells)}."
                raise ConfigError(what, where="task.reward", advice="Name its arguments like columns of the data.")


def rows_of(batch: Batch) -> list[tuple[str, Cells]]:
    """The prompt and the columns of each row. Messages are written one a line."""
    rows: list[Any] = references(batch)
    return [(prompt if isinstance(prompt, str) else _as_lines(prompt), cells) for prompt, cells in rows]


def _as_lines(messages: list[Message]) -> str:
    return "\n".join(f"{message['role']}: {message['content']}" for message in messages)


class Rewarded(Objective):
    """The negative of the answers' rewards.

    If the reward of an answer fails, the mean of the pass's other answers to the same prompt stands in for it. So it
    says nothing for or against a direction.

    Args:
        write: runs the model and returns an answer for each row.
        name: of the reward function.
        seconds: longest time that a call of it may take.
        folder: `task.functions_dir`.

    Attributes:
        answers: the latest.
        from_data: names under which the function gets a column of the data, and not what the model wrote.

    Raises:
        ConfigError: the function cannot be imported.
    """

    needs_logits = False
    writes = True

    def __init__(self, write: Generator, name: str, seconds: float, folder: str | None = None) -> None:
        super().__init__()
        self.write, self._rewards, self._report = write, RewardProcess(name, seconds, folder), AnswerReport()
        self._identity = f"reward {self._rewards.identity}"
        self.answers: list[str] = []
        self.from_data: set[str] = set()

    @property
    def identity(self) -> str:
        """The function, with a digest of its source."""
        return self._identity

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Write answers and rate them."""
        answers, tokens = self.write.answers(model, batch, self.write.temperature)
        return self.rated(answers, batch, tokens)

    def rated(self, answers: list[str], batch: Batch, tokens: list[list[int]] | None = None) -> RowLosses:
        """The negative rewards of answers to a batch's prompts. Without their `tokens`, the answers are tokenized."""
        self.answers = answers
        known: list[Any] = references(batch)
        names = dict.fromkeys(name for _, cells in known for name in cells)
        columns = {name: [cells.get(name) for _, cells in known] for name in names}
        prompts = [prompt for prompt, _ in known]
        completions = [
            answer if isinstance(prompt, str) else [{"role": "assistant", "content": answer}]
            for prompt, answer in zip(prompts, answers, strict=True)
        ]
        ids = token_ids(self.write.tokenizer, answers) if tokens is None else tokens
        given: dict[str, Any] = dict(zip(_GIVEN, (prompts, answers, completions, ids), strict=True))
        found = self._rewards(columns | given | {name: columns[name] for name in self.from_data & columns.keys()})
        rewards = torch.tensor([math.nan if isinstance(each, str) else each for each in found], dtype=torch.float64)
        self._note(answers, rewards, [each for each in found if isinstance(each, str)])
        for row in rewards.isnan().nonzero().flatten().tolist():
            others = rewards[(batch["examples"].cpu() == batch["examples"][row].item()) & ~rewards.isnan()]
            rewards[row] = others.mean() if len(others) else math.nan
        rated = ~rewards.isnan()
        return RowLosses(-rewards.nan_to_num(), rated.long(), outputs=torch.arange(len(answers)))

    def minimised(self, losses: RowLosses, batch: Batch) -> RowLosses:
        """Note the best and the worst direction of a pass; the losses stay. `outputs` are the numbers of the rows."""
        assert losses.outputs is not None
        first = int(losses.outputs[0])
        if first == 0:
            self._report.best, self._report.worst = AnswerReport().best, AnswerReport().worst
        shown = -losses.mean(), self.answers[first]
        self._report.best, self._report.worst = max(self._report.best, shown), min(self._report.worst, shown)
        return losses

    def evaluate(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """The same, on held-out prompts."""
        return self.forward(model, batch, losses)

    def report(self) -> AnswerReport:
        """What has become of answers since the last call."""
        report, self._report = self._report, AnswerReport(spread=self._report.spread)
        report.tokens, self.write.tokens = self.write.tokens, 0
        return report

    def _note(self, answers: Sequence[str], rewards: torch.Tensor, reasons: Sequence[str]) -> None:
        report = self._report
        report.answers += len(answers)
        report.failed += len(reasons)
        known = [each for each in rewards.tolist() if not math.isnan(each)]
        report.spread = pstdev(known) if known else math.nan
        for reason in dict.fromkeys(reasons):
            if reason not in report.reasons and len(report.reasons) < 20:
                report.reasons.append(reason)
                _log.info("an answer has no reward: %s", reason)
