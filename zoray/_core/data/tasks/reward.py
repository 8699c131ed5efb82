"""`kind: reward`: a language model generates completions, and a Python function scores them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from zoray._core.data import DataConfig
from zoray._core.data.base import Task, WeightedBatch
from zoray._core.data.examples import Examples
from zoray._core.data.source import Cells
from zoray._core.forward.batch import Batch
from zoray._core.rollouts.generator import Generator
from zoray._core.rollouts.rewards import Prompt, Rewarded, prompts_and_cells
from zoray._core.rollouts.sampling import prompt_tokens
from zoray._core.schema.tasks.reward import RewardTask
from zoray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

COMPLETIONS_PER_PROMPT = 4
"""The size of the group that advantages are computed in, for the bases of subspace adapters."""

_SEED_STRIDE = 1_000_003
"""Number of seeds per example and step, so that those of two steps do not overlap."""


class Reward(Task[RewardTask]):
    """An example is a prompt, in the model's chat template if it has one.

    With SPSA each training prompt has `samples` rows; a policy gradient makes its own groups. A batch has:

    - `prompt_ids`, `prompt_mask` (rows, width): padded on the left.
    - `references` (rows, bytes): the prompt and the row's columns as JSON.
    - `examples` (rows,): the index of the prompt.
    - `draws` (rows,): the seed for sampling the completion.
    - `input_ids`, `labels`: the prompt again, only for the self-check of the fast paths.
    """

    objective: Rewarded

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._seed = config.seed
        self._rows_per_pass = 2 * config.directions_per_pass * config.per_direction_batch_size
        task = self.settings
        # A policy gradient samples by itself, and is evaluated greedily.
        samples_here = not config.recipe_rules.backpropagates
        self._samples = task.samples if samples_here else 1
        temperature = task.temperature if samples_here else 0.0
        ends = self.prompting["stop_tokens"] if self.prompting else []
        generator = Generator(tokenizer, self.pad_id, task.max_new_tokens, task.stop, temperature, ends)
        self.objective = Rewarded(
            generator, task.reward, task.reward_timeout, task.functions_dir, task.reward_weights, config.data_rules
        )
        for function in self.objective.functions:
            self.warnings += function.match_arguments(self._columns())

    def batch(self, ids: Iterable[int], step: int = 0) -> Batch:
        """Return the prompts of those indices, each `samples` times. Every step has other seeds."""
        batch = super().batch([index for index in ids for _ in range(self._samples)])
        return {**batch, "draws": batch["draws"] + (step + 1) * _SEED_STRIDE * self.train_size}

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        tokens = examples.lists("tokens", ids)
        indices = torch.tensor(ids)
        sample = torch.arange(len(ids)) % (self._samples if training else 1)
        checked = [row.repeat(2) if len(row) == 1 else row for row in tokens]  # a label needs a token before it
        return {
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
        batch = {**batch, "draws": batch["draws"] * len(ids) + torch.arange(len(ids))}
        device = cast("torch.device", model.device)
        completions = []
        for first in range(0, len(ids), self._rows_per_pass):
            part = {name: value[first : first + self._rows_per_pass].to(device) for name, value in batch.items()}
            completions += self.objective.generator.complete(model, part, 1.0)

        rewards = -self.objective.losses_of(completions, batch).sums.view(-1, COMPLETIONS_PER_PROMPT)
        advantages = (rewards - rewards.mean(1, keepdim=True)).flatten()
        advantages /= advantages.abs().max().clamp(1e-9)
        pairs = zip(prompt_tokens(batch), completions, strict=True)
        sequences = [torch.tensor(prompt + completion.tokens) for prompt, completion in pairs]
        prompt_lengths = batch["prompt_mask"].sum(1)
        for first in range(0, len(ids), rows):
            chosen = slice(first, first + rows)
            yield self.padded(sequences[chosen], prompt_lengths[chosen]), advantages[chosen]

    def gradient_batches(self, model: nn.Module, ids: npt.NDArray[np.int64], rows: int) -> list[WeightedBatch]:
        """Return as many of the model's own completions as there are `ids`, weighted by their advantages."""
        return list(self.sample_completions(model, ids[: len(ids) // COMPLETIONS_PER_PROMPT].tolist(), rows))

    def no_gradient(self) -> DataError:
        """Return the error for advantages that are all 0."""
        what = "The completions of a prompt all got the same reward, or none. They give no bases for subspace adapters."
        advice = "Reward what is partly right, or use trainable: {lora: {r: 1, target_modules: all-linear}}."
        return DataError(what, where="task.reward", advice=advice)

    def _columns(self) -> list[str]:
        """Return the columns that the first training row and the first held-out row both have."""
        _, cells = rows_of(self.batch([0]))[0]
        if not self.eval_batches:
            return list(cells)
        _, held_out_cells = rows_of(self.eval_batch(0))[0]
        return [name for name in cells if name in held_out_cells]


def rows_of(batch: Batch) -> list[tuple[str, Cells]]:
    """Return the prompt and the columns of each row. A chat has one message per line."""
    return [(_as_text(prompt), cells) for prompt, cells in prompts_and_cells(batch)]


def _as_text(prompt: Prompt) -> str:
    return prompt if isinstance(prompt, str) else "\n".join(f"{turn['role']}: {turn['content']}" for turn in prompt)
