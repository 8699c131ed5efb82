"""`kind: reward`: a language model answers prompts, and a Python function rates the answers."""

from __future__ import annotations

import inspect
import json
import logging
import math
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from statistics import pstdev
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from zoray.config import RunConfig
from zoray.config.prompt import render
from zoray.data.base import Task, chunks, in_template
from zoray.data.examples import Example, Examples
from zoray.data.generation import Generator
from zoray.data.source import Cells, Row
from zoray.directions.random_signs import Directions
from zoray.errors import ConfigError, DataError
from zoray.evaluation import AnswerReport
from zoray.forward.loss import Batch, RowLosses
from zoray.forward.objective import Losses, Objective, load_function, references
from zoray.forward.vllm import VllmProber, VllmServer
from zoray.models.layer_cores import cores_of
from zoray.reward_process import RewardProcess

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_log = logging.getLogger(__name__)

ANSWERS_PER_PROMPT = 4
"""Answers to a prompt that are compared for a policy gradient."""


class Reward(Task):
    """An example is a prompt, in the model's chat template if it has one.

    Batches have `prompt_ids` and `prompt_mask` (rows, width), padded on the left; `references` (rows, bytes): the
    prompt's text and the row's columns as JSON; `examples` (rows,): the prompt's number; and `draws` (rows,): the seed
    of each answer, if there is a temperature. In training, each prompt has `samples` rows. `input_ids` and `labels` are
    the prompt too, and serve only to check the fast paths.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self._chat = bool(getattr(config.task, "chat", False) and tokenizer.chat_template)
        self._seed, self._pass_rows = config.seed, 2 * config.directions_per_pass * config.per_direction_batch_size
        super().__init__(config, tokenizer)
        task = self.settings
        write = Generator(tokenizer, self.pad_id, task.max_new_tokens, task.stop, task.temperature)
        self.objective = Rewarded(write, task.reward, task.reward_timeout)
        if config.in_vllm:
            self.objective.engine = partial(self._in_vllm, config)
        self._check_columns()

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Prompts as tokens, and what the reward function is given."""
        task, room = self.settings, self.settings.max_length - self.settings.max_new_tokens
        for chunk in chunks(rows):
            texts = [_prompt(task.prompt, *row) for row in chunk]
            found = texts
            if self._chat:
                found = [in_template(self.tokenizer, [{"role": "user", "content": text}]) for text in texts]
            tokens = self.tokenizer(found, add_special_tokens=not self._chat, verbose=False)["input_ids"]
            for text, ids, (cells, place) in zip(texts, tokens, chunk, strict=True):
                if not 2 <= len(ids) <= room:
                    what = f"The prompt has {len(ids)} tokens, and there is room for 2 to {room}."
                    raise DataError(what, where=place, advice="Raise task.max_length, or remove the row.")
                reference = json.dumps([text, cells], ensure_ascii=False, default=str).encode(errors="replace")
                yield {"tokens": ids, "start": [len(ids) - 1], "cut": [0], "references": list(reference)}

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
        rewards = -self.objective.rated(texts, batch).sums.view(-1, ANSWERS_PER_PROMPT)
        advantages = (rewards - rewards.mean(1, keepdim=True)).flatten()
        advantages /= advantages.abs().max().clamp(1e-9)
        prompts = zip(batch["prompt_ids"], batch["prompt_mask"].bool(), answers, strict=True)
        tokens = [torch.cat([prompt[mask], torch.tensor(answer)]) for prompt, mask, answer in prompts]
        for part in (slice(first, first + rows) for first in range(0, len(ids), rows)):
            yield self.padded(tokens[part], batch["prompt_mask"][part].sum(1)), advantages[part]

    def _in_vllm(self, config: RunConfig, model: nn.Module, directions: Directions) -> VllmProber:
        server = VllmServer(config, 2 * config.directions_per_pass, self.settings.max_length, cores_of(model))
        return VllmProber(model, directions, self.objective, server)

    def _check_columns(self) -> None:
        """Refuse a reward function that needs a column which the data do not have."""
        first = [self.batch([0]), *([self.eval_batch(0)] if self.eval_batches else [])]
        found = [rows_of(batch)[0][1] for batch in first]
        cells = {name: cell for name, cell in found[0].items() if name in found[-1]}
        function = load_function(self.settings.reward, "task.reward").function
        assert function is not None
        parameters = inspect.signature(function).parameters
        for name in {"prompts", "answers"} & cells.keys():
            self.warnings.append(
                f"The reward function gets the model's {name}, and not the column {name!r} of the data."
            )
        if "answers" not in parameters and all(each.kind is not each.VAR_KEYWORD for each in parameters.values()):
            advice = "Let it take `answers`, a list of texts."
            raise ConfigError(f"{self.settings.reward} does not take the answers.", where="task.reward", advice=advice)
        for name, parameter in parameters.items():
            optional = parameter.default is not parameter.empty or parameter.kind is parameter.VAR_KEYWORD
            if name not in (*cells, "prompts", "answers") and not optional:
                what = f"{self.settings.reward} needs {name!r}; there are prompts, answers and {', '.join(cells)}."
                raise ConfigError(what, where="task.reward", advice="Name its arguments like columns of the data.")


def _prompt(template: str, cells: Cells, place: str) -> str:
    """The prompt of a row."""
    for name, cell in cells.items():
        if f"{{{name}}}" in template and isinstance(cell, list) and cell and isinstance(cell[0], dict):
            what, advice = f"The column {name!r} has a list of messages, and not a text.", f"{name}[-1].content"
            raise DataError(what, where=place, advice=f'Write `prompt: "{{{advice}}}"` for the last message.')
    return render(template, cells, place)


def rows_of(batch: Batch) -> list[tuple[str, Cells]]:
    """The prompt and the columns of each row."""
    found: list[Any] = references(batch)
    return found


class Rewarded(Objective):
    """The negative of the answers' rewards.

    If the reward of an answer fails, the mean of the pass's other answers to the same prompt stands in for it. So it
    says nothing for or against a direction.

    Args:
        write: runs the model and returns an answer for each row.
        name: of the reward function.
        seconds: longest time that a call of it may take.

    Attributes:
        answers: the latest.

    Raises:
        ConfigError: the function cannot be imported.
    """

    needs_logits = False
    writes = True

    def __init__(self, write: Generator, name: str, seconds: float) -> None:
        super().__init__()
        self.write, self._rewards, self._report = write, RewardProcess(name, seconds), AnswerReport()
        self._identity = f"reward {self._rewards.identity}"
        self.answers: list[str] = []

    @property
    def identity(self) -> str:
        """The function, with a digest of its source."""
        return self._identity

    def forward(self, model: nn.Module, batch: Batch, losses: Losses) -> RowLosses:
        """Write answers and rate them."""
        return self.rated(self.write(model, batch), batch)

    def rated(self, answers: list[str], batch: Batch) -> RowLosses:
        """The negative rewards of answers to a batch's prompts."""
        self.answers = answers
        known = rows_of(batch)
        names = dict.fromkeys(name for _, cells in known for name in cells)
        columns = {name: [cells.get(name) for _, cells in known] for name in names}
        found = self._rewards({**columns, "prompts": [prompt for prompt, _ in known], "answers": answers})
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
