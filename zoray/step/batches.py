"""Builds the batches of a run's passes and evaluations, and moves them to the model's device.

A linear probe (`trainable: head`) trains on *features*: the outputs of the frozen model for each example. The
subclasses of `Batches` serve these in place of tokens, so that the frozen model reads an example only once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
from torch import distributed

from zoray.data.base import Task, rows_at_once
from zoray.data.examples import sample_ids
from zoray.model.forward.batch import Batch, Divisible, in_parts, join_batches, upload_batch
from zoray.model.weights.outputs import moved
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.shards.lockstep import Lockstep
from zoray.shards.process_group import Shards
from zoray.step.plan import first_batch, pass_batches

_BATCHES_PER_SWEEP = 16
"""Number of eval batches whose features are computed with one transfer of streamed or sharded weights."""


class Batches:
    """The batches that the run's plan asks for."""

    def __init__(self, config: RunConfig, task: Task[Any], device: str = "cpu") -> None:
        self._config = config
        self.task = task
        self.device = device
        self._plan = config.plan
        self._ahead: dict[tuple[int, int, Extent | None], list[Batch]] = {}

    def first(self) -> Batch:
        """Return the batch of a replica's self-check."""
        return dict(self._on_device(first_batch(self._plan, self.task, self._config.seed)))

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        """Return the batches of a pass. A batch that several directions share is the same object for all of them."""
        if batches := self._ahead.pop((step, number, extent), None):
            return batches
        batches = pass_batches(self._plan.at(extent), self.task, self._config.seed, step, number)
        placed = {id(batch): self._on_device(batch) for batch in batches}
        return [placed[id(batch)] for batch in batches]

    def collate_ahead(self, step: int, number: int, extent: Extent | None) -> None:
        """Keep the batches of a pass for the next call of `of_pass`."""
        with suppress(Exception):  # that call reports it, if it comes
            self._ahead = {(step, number, extent): self.of_pass(step, number, extent)}

    def of_evaluation(self, number: int) -> Batch:
        return self._on_device(self.task.eval_batch(number))

    def example(self, index: int) -> Batch:
        """Return a batch of one training example. A private run samples its own examples, and reads them one by one."""
        return moved(self.task.batch([index]), self.device)

    def of_linear_probe(self) -> list[Batch]:
        """Return all examples that a linear probe learns from, the longest first."""
        ids = self.task.longest_first(self._probe_examples())
        rows = self._config.rows_read
        parts = (ids[first : first + rows] for first in range(0, len(ids), rows))
        return [self._on_device(self.task.divisible_batch(part)) for part in parts]

    def of_examples(self, ids: npt.NDArray[np.int64]) -> list[Batch]:
        """Return training examples for forwards without gradients, the longest first, in batches of an evaluation."""
        ids = self.task.longest_first(ids)
        batches = []
        while len(ids):
            rows = rows_at_once(self._config, int(self.task.lengths(ids[:1])[0]))
            batches.append(self._on_device(self.task.divisible_batch(ids[:rows])))
            ids = ids[rows:]
        return batches

    def _probe_examples(self) -> npt.NDArray[np.int64]:
        count = min(self.task.train_size, len(self._plan.passes) * self._config.per_direction_batch_size)
        return sample_ids(self._config.seed, self.task.train_size, 0, count)

    def _on_device(self, batch: Batch) -> Batch:
        memory = self._config.memory
        # Without a limit, shards split nothing, and need not agree on it.
        if isinstance(batch, Divisible) and (memory.max_tokens or not memory.is_sharded):
            return batch.place(self.device, memory.max_tokens, self._lockstep)
        return upload_batch(batch, self.device)

    @cached_property
    def _lockstep(self) -> Lockstep | None:
        memory = self._config.memory
        if not (memory.is_sharded and distributed.is_initialized()):  # `zoray eval` is one process for any run
            return None
        return Lockstep(Shards() if memory.lanes > 1 else None)


class StoredFeatures(Batches):
    """Batches of a linear probe whose training features were computed before step 0. Every pass gets all of them.

    Args:
        examples: The features of all training examples.
        read_all: Function that computes the features of eval batches. Its results are cached.
    """

    def __init__(
        self,
        config: RunConfig,
        task: Task[Any],
        device: str,
        examples: Batch,
        read_all: Callable[[Sequence[Batch]], list[Batch]],
    ) -> None:
        super().__init__(config, task, device)
        self._examples = examples
        self._read_all = read_all
        self._evaluations: dict[int, Batch] = {}

    def first(self) -> Batch:
        return self._examples

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        return [self._examples] * len(self._plan.at(extent).passes[number])

    def of_evaluation(self, number: int) -> Batch:
        """Return the features of an eval batch. All processes of a sharded replica must ask for the same batch."""
        if number not in self._evaluations:
            together = 1 if self._config.memory.rules.is_whole else _BATCHES_PER_SWEEP
            first = number - number % together
            numbers = range(first, min(first + together, self.task.eval_batches))
            features = self._read_all(list(map(super().of_evaluation, numbers)))
            self._evaluations.update(zip(numbers, features, strict=True))
        return moved(self._evaluations[number], self.device)


class _Features(Batches):
    """Batches of features, which `read` computes with the frozen model, once for each example."""

    def __init__(self, config: RunConfig, task: Task[Any], device: str, read: Callable[[Batch], Batch]) -> None:
        super().__init__(config, task, device)
        self._read = read
        self._training: dict[int, Batch] = {}
        self._evaluations: dict[int, Batch] = {}

    def of_evaluation(self, number: int) -> Batch:
        if number not in self._evaluations:
            self._evaluations[number] = self._read_in_parts(super().of_evaluation(number))
        return self._evaluations[number]

    def _read_in_parts(self, batch: Batch) -> Batch:
        return join_batches(list(in_parts(batch, self._read)))


class CachedFeatures(_Features):
    """Batches of a linear probe whose file has no stored features.

    Pass n has the same examples in every step, so its features are computed at their first use, and cached.
    """

    def first(self) -> Batch:
        """Return the features of the first pass's first few examples."""
        return self._features(self._examples(0)[: self._config.rows_read])

    def of_pass(self, step: int, number: int, extent: Extent | None = None) -> list[Batch]:
        group = number % len(self._plan.passes)  # a larger step tries more directions on the same examples
        if group not in self._training:
            ids = self.task.longest_first(self._examples(group))
            rows = self._config.rows_read
            parts = [self._features(ids[first : first + rows]) for first in range(0, len(ids), rows)]
            self._training[group] = join_batches(parts)
        return [self._training[group]] * len(self._plan.at(extent).passes[number])

    def _features(self, ids: npt.NDArray[np.int64]) -> Batch:
        return self._read_in_parts(self._on_device(self.task.divisible_batch(ids)))

    def _examples(self, number: int) -> npt.NDArray[np.int64]:
        """Return the examples of a pass. If they do not divide evenly, the last pass wraps around to the first ones."""
        ids = self._probe_examples()
        size = math.ceil(len(ids) / len(self._plan.passes))
        return ids[np.arange(number * size, (number + 1) * size) % len(ids)]


class PrivateFeatures(_Features):
    """Features for a run with differential privacy, cached for each example. They never leave this process."""

    def first(self) -> Batch:
        return self._read(super().first())

    def example(self, index: int) -> Batch:
        """Return an example's features. Each example gets a forward of its own, so no other can affect its features."""
        if index not in self._training:
            self._training[index] = moved(self._read(super().example(index)), "cpu")
        return moved(self._training[index], self.device)
