"""`kind: reward`: a language model generates completions, and a Python function scores them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from zoray.data import DataConfig
from zoray.data.base import Task, WeightedBatch
from zoray.data.chat.parser import JOINING_SPACE, ReplyParser
from zoray.data.examples import Examples
from zoray.data.prompting import template_text
from zoray.data.source import Cells
from zoray.errors import DataError
from zoray.generation.generator import Generator
from zoray.model.forward.batch import IGNORED, Batch
from zoray.model.forward.objective import references
from zoray.schema.tasks.reward import RewardTask
from zoray.shards.process_group import processes_of

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Prompt = str | list[dict[str, object]]
"""A text, or the messages of a chat."""

COMPLETIONS_PER_PROMPT = 4
"""The size of the group that advantages are computed in, for the bases of subspace adapters."""

_SEED_STRIDE = 1_000_003
"""Number of seeds per example and step, so that those of two steps do not overlap."""


class Reward(Task[RewardTask]):
    """An example is a prompt, in the model's chat template if it has one.

    With SPSA each training prompt has `samples` rows; a policy gradient makes its own groups. A batch has:

    - `prompt_ids`, `prompt_mask` (rows, width): padded on the left.
    - `references` (rows, bytes): the prompt and the row's columns as JSON.
    - `chats` (rows, bytes): with tools or an environment, the JSON from which an episode's prompt is rendered.
    - `examples` (rows,): the index of the prompt.
    - `draws` (rows,): the seed for sampling the completion.
    - `input_ids`, `labels`: the prompt again, only for the self-check of the fast paths.

    Attributes:
        objective: The `Rewarded` that `load_task` gives it, with a player and the scorers.
    """

    objective: Any

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._seed = config.seed
        self._rows_per_pass = 2 * config.directions_per_pass * config.per_direction_batch_size
        self._template = template_text(config, tokenizer)
        task = self.settings
        # A policy gradient samples by itself, and is evaluated greedily.
        samples_here = not config.recipe_rules.backpropagates
        self._samples = task.samples if samples_here else 1
        temperature = task.temperature if samples_here else 0.0
        ends = self.prompting["stop_tokens"] if self.prompting else []
        is_plain = not (self.prompting or self.encoder.seq2seq)
        self.generator = Generator(tokenizer, self.pad_id, task.max_new_tokens, task.stop, temperature, ends, is_plain)

    @cached_property
    def parser(self) -> ReplyParser:
        """Return what reads the model's turns, and the rows' references."""
        frame = self.encoder.turn_frame if self.prompting else JOINING_SPACE
        return ReplyParser(self.tokenizer, self._template, frame, self.settings.stop, self.generator.end_tokens)

    @cached_property
    def columns(self) -> list[str]:
        """Return the columns that the first training row and the first held-out row both have."""
        _, cells = rows_of(self.batch([0]))[0]
        if not self.eval_batches:
            return list(cells)
        _, held_out_cells = rows_of(self.eval_batch(0))[0]
        return [name for name in cells if name in held_out_cells]

    def batch(self, ids: Iterable[int], step: int = 0) -> Batch:
        """Return the prompts of those indices, each `samples` times. Every step has other seeds."""
        batch = super().batch([index for index in ids for _ in range(self._samples)])
        return {**batch, "draws": batch["draws"] + (step + 1) * _SEED_STRIDE * self.train_size}

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        tokens = examples.lists("tokens", ids)
        indices = torch.tensor(ids)
        sample = torch.arange(len(ids)) % (self._samples if training else 1)
        checked = [row.repeat(2) if len(row) == 1 else row for row in tokens]  # a label needs a token before it
        chats = {"chats": self.pad(examples.lists("chats", ids), 0)} if self.settings.has_turns else {}
        return {
            **chats,
            **self.padded(checked, examples.integers("start", ids).clamp(min=1)),
            **self.prompts(tokens),
            "references": self.pad(examples.lists("references", ids), 0),
            "examples": indices,
            "draws": (indices * self._samples + sample) + self._seed % (1 << 32),
        }

    def sample_completions(self, model: nn.Module, ids: Sequence[int], rows: int) -> Iterator[WeightedBatch]:
        """Sample a group of completions for each of some prompts, at temperature 1.

        Yields:
            Batches of `rows` completions as labels, and their advantages: the reward minus the group's mean, scaled to
            [-1, 1]. Losses weighted by them give the policy gradient (REINFORCE). Unlike in `rollouts.groups`, every
            completion keeps a row of its own.
        """
        ids = [index for index in ids for _ in range(COMPLETIONS_PER_PROMPT)]
        batch = super().batch(ids)
        draws = batch["draws"] * len(ids) + torch.arange(len(ids))
        groups = draws[::COMPLETIONS_PER_PROMPT].repeat_interleave(COMPLETIONS_PER_PROMPT)
        batch = {**batch, "draws": draws, "groups": groups}
        device = cast("torch.device", model.device)
        parts = [
            {name: value[first : first + self._rows_per_pass].to(device) for name, value in batch.items()}
            for first in range(0, len(ids), self._rows_per_pass)
        ]
        episodes = self.objective.for_bases(model, parts, COMPLETIONS_PER_PROMPT)
        for first in range(0, len(ids), rows):
            chosen = episodes[first : first + rows]
            padded = self.padded([torch.tensor(each.prompt + each.tokens) for each in chosen], torch.zeros(len(chosen)))
            labels = self.pad([torch.tensor(each.labels) for each in chosen], IGNORED)
            yield {**padded, "labels": labels}, torch.tensor([each.advantage for each in chosen], dtype=torch.float64)

    def gradient_batches(self, model: nn.Module, ids: npt.NDArray[np.int64], rows: int) -> list[WeightedBatch]:
        """Return as many of the model's own completions as there are `ids`, weighted by their advantages."""
        own = list(self.sample_completions(model, ids[: len(ids) // COMPLETIONS_PER_PROMPT].tolist(), rows))
        return processes_of(model).from_all(own)[0]  # shards that round differently have sampled other tokens

    def no_gradient(self) -> DataError:
        """Return the error for advantages that are all 0."""
        what = "The completions of a prompt all got the same reward, or none. They give no bases for subspace adapters."
        advice = "Reward what is partly right, or use trainable: lora with optimizer: adamw."
        return DataError(what, where="task.reward", advice=advice)


def prompt_tokens(batch: Batch) -> list[list[int]]:
    """Return the tokens of each row's prompt, without padding."""
    rows = zip(batch["prompt_ids"].cpu(), batch["prompt_mask"].cpu(), strict=True)
    return [ids[mask.bool()].tolist() for ids, mask in rows]


def prompts_and_cells(batch: Batch) -> list[tuple[Prompt, dict[str, object]]]:
    """Return the prompt of each row, and the row's cells by column."""
    return cast("list[tuple[Prompt, dict[str, object]]]", references(batch))


def rows_of(batch: Batch) -> list[tuple[str, Cells]]:
    """Return the prompt and the columns of each row. A chat has one message per line."""
    return [(_as_text(prompt), cells) for prompt, cells in prompts_and_cells(batch)]


def _as_text(prompt: Prompt) -> str:
    return prompt if isinstance(prompt, str) else "\n".join(f"{turn['role']}: {turn['content']}" for turn in prompt)
