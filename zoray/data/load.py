"""The task of a configuration, and the batch of each probe."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt
from torch import nn

from zoray.config import CausalLMTask, ClassificationTask, GenerationTask, RewardTask, RunConfig
from zoray.data.base import Task
from zoray.data.choices import Choices
from zoray.data.classification import Classification
from zoray.data.examples import sample_ids
from zoray.data.generation import CausalLM, Generation
from zoray.data.reward import Reward
from zoray.forward.loss import Batch, joined
from zoray.models.core import Core

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def load_task(config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> Task:
    """Open the task of a configuration. Its data are tokenised once per machine.

    Raises:
        DataError: data are missing, empty or malformed, or do not fit the task.
        ConfigError: a function in `objective` cannot be imported.
    """
    kinds: dict[type, type[Task]] = {
        CausalLMTask: CausalLM, ClassificationTask: Classification, GenerationTask: Generation, RewardTask: Reward,
    }  # fmt: skip
    return kinds.get(type(config.task), Choices)(config, tokenizer)


class Batches:
    """The batches of a run, on the device where its model computes.

    With `trainable: core`, every step has the same examples. The frozen model reads each of them once.

    Args:
        config, task: of the run.
        model: whose `Core` reads the examples, if it has one.
        device: where the batches go.
    """

    def __init__(self, config: RunConfig, task: Task, model: nn.Module, device: str = "cpu") -> None:
        self._config, self._task, self._device = config, task, device
        self._core = model if isinstance(model, Core) else None
        self._read: dict[tuple[str, int], Batch] = {}

    def first(self) -> Batch:
        """The batch on which a replica finds its fast paths."""
        if self._core is None:
            return self.of_pass(0, 0)[0]
        return self._core.read(self._moved(self._task.batch(self._examples(0)[: self._config.rows_read])))

    def of_pass(self, step: int, number: int) -> list[Batch]:
        """A batch for each direction of a pass. If directions share one, it is the same object."""
        directions = self._config.passes[number]
        if self._core is not None:
            if ("pass", number) not in self._read:
                ids = self._task.longest_first(self._examples(number))
                parts = [
                    self._task.batch(some) for some in np.split(ids, range(0, len(ids), self._config.rows_read)[1:])
                ]
                self._read["pass", number] = joined([self._core.read(self._moved(part)) for part in parts])
            return [self._read["pass", number]] * len(directions)
        if self._config.method_rule.one_sided:
            return [self._moved(batch_for(self._task, self._config, step, directions[0]))] * len(directions)
        return [self._moved(batch_for(self._task, self._config, step, direction)) for direction in directions]

    def of_evaluation(self, number: int) -> Batch:
        """Batch number `number` of an evaluation."""
        if self._core is None:
            return self._moved(self._task.eval_batch(number))
        if ("evaluation", number) not in self._read:
            self._read["evaluation", number] = self._core.read(self._moved(self._task.eval_batch(number)))
        return self._read["evaluation", number]

    def _examples(self, number: int) -> npt.NDArray[np.int64]:
        """The examples of a pass in each step. Where there are few, the last pass has some of the first."""
        passes = len(self._config.passes)
        count = min(self._task.train_size, passes * self._config.per_direction_batch_size)
        size = -(-count // passes)
        ids = sample_ids(self._config.seed, self._task.train_size, 0, count)
        return ids[np.arange(number * size, (number + 1) * size) % count]

    def _moved(self, batch: Batch) -> Batch:
        return {name: tensor.to(self._device) for name, tensor in batch.items()}


def batch_for(task: Task, config: RunConfig, step: int, direction: int) -> Batch:
    """The batch of a direction, `per_direction_batch_size` examples; one-sided methods have one batch per step.

    Examples of equal length share a batch, so that little of it is padding. The longest come first: passes that begin
    last are short, and replicas end a step together. Only the first pass, which may measure the curvature, has examples
    of middle length.
    """
    size, count = config.per_direction_batch_size, config.directions
    if config.method_rule.one_sided:
        return task.batch(sample_ids(config.seed, task.train_size, step, size), step)
    middle = config.passes[len(config.passes) // 2]
    groups = task.longest_first(sample_ids(config.seed, task.train_size, step, size * count)).reshape(count, size)
    return task.batch(groups[[*middle, *(k for k in range(count) if k not in middle)][direction]], step)
