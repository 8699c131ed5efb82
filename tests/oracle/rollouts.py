"""One step of TRL's trainers for GRPO and distillation, and one of Zoray. Only what the model generates is scripted."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from pkgutil import resolve_name
from tempfile import mkdtemp
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from launch.program.rows import write_rows
from tests.oracle.functions import RECORD
from tests.oracle.rows import Row
from tests.oracle.sides import Tokens, tokenizer_of
from tests.support.local_run import LocalRun
from zoray.generation.generator import Generator
from zoray.generation.turns import Context
from zoray.model.forward.batch import TEMPERATURE
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.step.gradients.policy_gradient import PolicyGradient
from zoray.step.rollouts.episodes import Episode
from zoray.step.rollouts.groups import Rollouts
from zoray.step.rollouts.scoring import Scoring

FUNCTIONS = "tests.oracle.functions"

EPISODE_TOKENS = 3000
"""A limit that no episode reaches."""


class Close(float):
    """A number that equals another up to TRL's float32. NaN equals NaN."""

    def __eq__(self, other: Any) -> bool:
        return math.isclose(self, other, rel_tol=1e-4, abs_tol=1e-5) or (math.isnan(self) and math.isnan(other))

    def __ne__(self, other: Any) -> bool:
        return not self == other

    __hash__ = None


@dataclass(frozen=True)
class Case:
    """What both sides are given.

    Attributes:
        scripts: The turns of each episode. Those of a row's group are consecutive.
        rewards, tools, environment: Names of code, or the folder of a reward model.
        keys: Arguments that have one name on both sides.
        task: Further keys of Zoray's task.
    """

    model: Path
    rows: list[Row]
    scripts: list[list[str | list[int]]]
    source: str = "jsonl"
    rewards: tuple[str, ...] = (f"{FUNCTIONS}:recorded",)
    weights: list[float] | None = None
    tools: tuple[str, ...] = ()
    environment: str | None = None
    teacher: Path | None = None
    max_new_tokens: int = 256
    max_turns: int = 3
    keys: dict[str, Any] = field(default_factory=dict)
    task: dict[str, Any] = field(default_factory=dict)

    @property
    def size(self) -> int:
        return len(self.scripts) // len(self.rows)

    @property
    def has_turns(self) -> bool:
        return bool(self.tools or self.environment)

    @cached_property
    def dataset(self) -> Any:
        from datasets import Dataset

        return Dataset.from_list(self.rows)

    def turn(self, episode: int, number: int) -> list[int]:
        turn = self.scripts[episode][number]
        return tokenizer_of(self.model).encode(turn, add_special_tokens=False) if isinstance(turn, str) else turn


@dataclass(frozen=True)
class Sample:
    """An episode: its prompt and completion with the trained mask, what `recorded` got, and the sum of its rewards."""

    tokens: Tokens
    arguments: dict[str, Any]
    reward: Close | None


@dataclass
class Step:
    """The samples of a step, in the order of the scripts."""

    samples: list[Sample]
    advantages: list[Close]


@contextmanager
def _recording(folder: Path) -> Iterator[Callable[[], list[dict[str, Any]]]]:
    """Yield a function that returns what `recorded` has got. A float never equals an integer there."""
    path = Path(mkdtemp(dir=folder)) / "record.jsonl"
    path.touch()
    with patch.dict(os.environ, {RECORD: str(path)}):
        yield lambda: [json.loads(line, parse_float="float {}".format) for line in path.read_text().splitlines()]


class Trl:
    """TRL's trainer for a case.

    Attributes:
        turn_tokens: Limit of each turn, if it has one besides that of the whole completion.
        turns: Number of the turns that have been generated.
        batch: What the trainer's loss gets, after `step`.
    """

    def __init__(self, case: Case, folder: Path, **arguments: Any) -> None:
        import trl

        self.case = case
        self.turn_tokens = EPISODE_TOKENS
        self.turns = 0
        self._folder = folder
        model = AutoModelForCausalLM.from_pretrained(case.model)
        model.generate = self._generate
        given = {
            "train_dataset": case.dataset,
            "processing_class": AutoTokenizer.from_pretrained(case.model),  # the trainer changes it
            "tools": list(map(resolve_name, case.tools)) or None,
            "environment_factory": case.environment and resolve_name(case.environment),
        }
        arguments = {
            "use_cpu": True,
            "bf16": False,
            "report_to": "none",
            "shuffle_dataset": False,
            "max_steps": 1,
            "per_device_train_batch_size": len(case.scripts),
            "max_completion_length": EPISODE_TOKENS if case.has_turns else case.max_new_tokens,
            "chat_template_kwargs": case.task.get("chat_template_kwargs"),
            **case.keys,
            **arguments,
        }
        if case.teacher:
            from datasets import Dataset

            given["train_dataset"] = Dataset.from_list([row for row in case.rows for _ in range(case.size)])
            settings = trl.DistillationConfig(str(folder), **arguments)
            self.trainer = trl.DistillationTrainer(model, str(case.teacher), settings, **given)
        else:
            arguments = {"scale_rewards": "none"} | arguments
            settings = trl.GRPOConfig(str(folder), num_generations=case.size, reward_weights=case.weights, **arguments)
            rewards = [resolve_name(name) if ":" in name else name for name in case.rewards]
            self.trainer = trl.GRPOTrainer(model, rewards, settings, **given)

    def step(self) -> Step:
        trainer = self.trainer
        trainer.model.train()
        self.turns = 0
        self._so_far = {episode: [] for episode in range(len(self.case.scripts))}
        with _recording(self._folder) as records:
            self.batch = batch = trainer._generate_and_score_completions(next(iter(trainer.get_train_dataloader())))
        trained = batch["completion_mask"] * batch.get("tool_mask", 1)
        ids = torch.cat([batch["prompt_ids"], batch["completion_ids"]], 1)
        masks = torch.cat([torch.zeros_like(batch["prompt_mask"]), trained], 1).bool()
        tokenizer = tokenizer_of(self.case.model)
        rows = zip(ids, masks, ids != tokenizer.pad_token_id, strict=True)
        tokens = [Tokens(tuple(row[kept].tolist()), tuple(mask[kept].tolist()), tokenizer) for row, mask, kept in rows]
        if self.case.teacher:
            return Step([Sample(each, {}, None) for each in tokens], [])
        # The trainer keeps only the mean of the sums, and each function's numbers.
        each = torch.tensor([list(values)[-len(tokens) :] for values in trainer._logs["rewards"].values()]).T
        sums = (each * trainer.reward_weights).nansum(1).where(~each.isnan().all(1), torch.nan)
        assert Close(sums.nanmean()) == trainer._metrics["train"]["reward"][-1]
        samples = map(Sample, tokens, records() or [{}] * len(tokens), map(Close, sums))
        return Step(list(samples), list(map(Close, batch["advantages"])))

    def gradient(self) -> torch.Tensor:
        """Return the gradient of the trainer's loss for `batch`."""
        trainer = self.trainer
        trainer.current_gradient_accumulation_steps = 1
        return gradient_of(trainer.compute_loss(trainer.model, self.batch), trainer.model)

    def _generate(self, input_ids: torch.Tensor, attention_mask: torch.Tensor, generation_config: Any) -> torch.Tensor:
        """Stand in for the model's `generate`. A row is the next episode whose tokens so far it continues."""
        waiting = iter(self._so_far.items())
        self._so_far = {}
        turns = []
        for ids, mask in zip(input_ids, attention_mask.bool(), strict=True):
            context = ids[mask].tolist()
            episode = next(episode for episode, so_far in waiting if context[: len(so_far)] == so_far)
            turn = self.case.turn(episode, self.turns)[: min(self.turn_tokens, generation_config.max_new_tokens)]
            self._so_far[episode] = context + turn
            turns.append(torch.tensor(turn))
        self.turns += 1
        padded = torch.nn.utils.rnn.pad_sequence(turns, batch_first=True, padding_value=generation_config.pad_token_id)
        return torch.cat([input_ids, padded], 1)


def _configure(case: Case, folder: Path) -> RunConfig:
    folder = Path(mkdtemp(dir=folder))
    path = folder / f"rows.{case.source}"
    if case.source == "jsonl":
        path.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in case.rows))
    elif case.source == "parquet":
        case.dataset.to_parquet(path)
    else:
        path = write_rows(case.rows if case.source == "list" else case.dataset, folder, "task.train")
    task = {"prompts": str(path), "samples": case.size, "max_new_tokens": case.max_new_tokens, "max_length": 4000}
    task |= {"reward": list(case.rewards) or None, "reward_weights": case.weights, **case.task}
    if case.has_turns:
        task |= {"tools": list(case.tools), "environment": case.environment, "max_turns": case.max_turns}
    batches = {"batch_size": len(case.rows), "per_pass_batch_size": max(1, len(case.rows) // 2)}
    keys = {"model": str(case.model), "task": {"kind": "reward", **task}, "optimizer": "adamw", "max_steps": 1}
    teacher = {"teacher": str(case.teacher)} if case.teacher else {}
    (folder / "run.yaml").write_text(json.dumps(keys | batches | teacher | case.keys))
    return load(folder / "run.yaml")


class Zoray:
    """Zoray's first step on a case.

    Attributes:
        episodes: In the order of the scripts.
        parts: What the loss has got for each backward pass.
    """

    def __init__(self, case: Case, folder: Path) -> None:
        self.config = _configure(case, folder)
        self._case = case
        with (
            _recording(folder) as records,
            patch.object(Generator, "on_replica", lambda *arguments: self._scripted(*arguments)),
            _spy(Scoring, "of_groups") as scored,
            _spy(PolicyGradient, "compute") as computed,
            _spy(PolicyGradient, "step_scale") as scaled,
        ):
            run = LocalRun(self.config)
            next(run.updates())
        self.loss: PolicyGradient = computed[0][0][0]
        self.parts: list[Rollouts] = [arguments[2] for arguments, _ in computed]
        episodes = [episode for arguments, _ in scored for episode in arguments[1]]
        rewards = [reward for _, rewards in scored for reward in rewards]
        given = iter(records())
        samples = [
            Sample(
                self._tokens(episode),
                {} if episode.failure else next(given, {}),
                None if case.teacher else Close(reward),
            )
            for episode, reward in zip(episodes, rewards, strict=True)
        ]
        order = sorted(range(len(episodes)), key=lambda index: episodes[index].example)
        self.episodes = [episodes[index] for index in order]
        advantages = [] if case.teacher else [Close(each.advantage * scaled[0][1]) for each in self.episodes]
        self.step = Step([samples[index] for index in order], advantages)

    def gradient(self, weigh: Callable[[Rollouts], Rollouts] = lambda part: part) -> torch.Tensor:
        """Return the gradient of the step's loss for all weights of the model, which TRL trains."""
        model = AutoModelForCausalLM.from_pretrained(self._case.model)

        def forward(batch: Any) -> Any:
            costs = -log_probabilities(model, batch["input_ids"], float(batch[TEMPERATURE]))
            return SimpleNamespace(by_token=costs * (batch["labels"] >= 0))

        losses = [self.loss.compute(forward, weigh(part)) for part in self.parts]
        return gradient_of(sum(loss.total for loss in losses) / sum(loss.targets for loss in losses), model)

    def _tokens(self, episode: Episode) -> Tokens:
        """Return an episode with the labels of its backward pass. One without an advantage has no need of that."""
        ids = episode.prompt + episode.tokens
        labels = [-1] * len(ids) if episode.advantage or episode.by_token else episode.labels
        if episode.is_cut and self.loss.mask_truncated_completions:
            labels = [-1] * len(ids)
        for batch in (part.rows.batch for part in self.parts if part.rows):
            for row, of_row, kept in zip(batch["input_ids"], batch["labels"], batch["attention_mask"], strict=True):
                if row[kept.bool()].tolist() == ids:
                    labels = of_row[kept.bool()].tolist()
        return Tokens(tuple(ids), tuple(label >= 0 for label in labels), tokenizer_of(self._case.model))

    @contextmanager
    def _scripted(self, generator: Generator, replica: Any, batch: Any, temperature: float, _: Any) -> Iterator[Any]:
        case = self._case
        numbers = iter(range(case.max_turns))

        def turns(contexts: Mapping[int, Context]) -> Iterator[dict[int, Any]]:
            number = next(numbers)
            completions = {}
            for row, context in contexts.items():
                episode = int(batch["examples"][row]) * case.size + row % case.size
                tokens = case.turn(episode, number)[: generator.max_new_tokens]
                logprobs = [0.0] * len(tokens)
                if case.teacher:
                    with torch.no_grad():
                        chances = log_probabilities(replica.model, torch.tensor([context.tokens + tokens]), temperature)
                    logprobs = chances[0, -len(tokens) :].tolist()
                completions[row] = generator.completion(tokens, logprobs, generator.end_tokens_of(replica.model))
            yield completions

        yield turns


def gradient_of(loss: torch.Tensor, model: Any) -> torch.Tensor:
    return torch.cat([each.flatten() for each in torch.autograd.grad(loss, list(model.parameters()))])


def log_probabilities(model: Any, ids: torch.Tensor, temperature: float) -> torch.Tensor:
    """Return that of each token after those before it, and 0 for the first."""
    chances = (model(input_ids=ids).logits[:, :-1] / temperature).log_softmax(2)
    return torch.nn.functional.pad(chances.gather(2, ids[:, 1:, None])[..., 0], (1, 0))


@contextmanager
def _spy(owner: type, name: str) -> Iterator[list[tuple[tuple[Any, ...], Any]]]:
    """Yield a list that gets the arguments and the result of each call of a method."""
    calls = []
    method = getattr(owner, name)

    def spied(*arguments: Any) -> Any:
        calls.append((arguments, method(*arguments)))
        return calls[-1][1]

    with patch.object(owner, name, spied):
        yield calls
