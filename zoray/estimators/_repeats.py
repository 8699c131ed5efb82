"""The batches of a step, in which a prompt that comes twice is sampled with other seeds each time.

A step has an example twice only if it spans two epochs. With few prompts, every step does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from zoray.compat._rules import versioned

if TYPE_CHECKING:
    from zoray.data.base import Task
    from zoray.forward.batch import Batch

Indices = npt.NDArray[np.int64]


def step_batches(task: Task, examples: Indices, places: Iterable[Sequence[int]], step: int) -> list[Batch]:
    """Return some batches of a step.

    Args:
        examples: The indices of all the step's examples.
        places: For each batch, the places of its examples among those.
    """
    from zoray.forward._splitting import Divisible

    if len(np.unique(examples)) == len(examples):
        return [task._divisible_batch(examples[list(own)], step) for own in places]
    pairs = np.stack([examples, count_repeats(examples, task.encoder.rules)], axis=1)
    return [Divisible(partial(_batch, task, step), pairs[list(own)]) for own in places]


@versioned("rules", rules_3="_policy_gradient:no_repeats")
def count_repeats(examples: Indices, rules: int) -> Indices:
    """Return for each example how often it comes before its place."""
    seen: Counter[int] = Counter()
    repeats = np.zeros_like(examples)
    for place, example in enumerate(examples.tolist()):
        repeats[place] = seen[example]
        seen[example] += 1
    return repeats


def _batch(task: Task, step: int, pairs: Indices) -> Batch:
    """Return the batch of (example, repeat) pairs. If it has seeds, those of repeats are new, and it has `_repeats`."""
    batch = task.batch(pairs[:, 0], step)
    if "draws" not in batch:
        return batch
    draws = batch["draws"]
    repeats = pairs[:, 1].repeat(len(draws) // len(pairs)).tolist()
    seeds = [_seed(*row) for row in zip(draws.tolist(), repeats, strict=True)]
    return {**batch, "draws": draws.new_tensor(seeds), "_repeats": draws.new_tensor(repeats)}


def _seed(first: int, repeat: int) -> int:
    if not repeat:
        return first
    return int(np.random.default_rng(np.random.SeedSequence(first, spawn_key=(repeat,))).integers(2**62))
