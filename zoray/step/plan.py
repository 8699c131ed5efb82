"""Stage 1: reads the examples that a `zoray.schema.plan.Plan` gives a pass. They follow from the seed and the step."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from zoray.schema.plan import Plan

if TYPE_CHECKING:
    from zoray.data.base import Task
    from zoray.model.forward.batch import Batch

Indices = npt.NDArray[np.int64]


def pass_batches(plan: Plan, task: Task[Any], seed: int, step: int, part: int) -> list[Batch]:
    """Return the batches of a pass. A batch that is used several times is the same object.

    A step that spans two epochs can have an example twice. If that is a prompt, each occurrence gets its own seeds for
    sampling, so that its completions differ.
    """
    from zoray.model.forward.batch import Divisible

    places = [tuple(own) for own in plan.places(part, can_pack=not (task.encoder.seq2seq or task.encoder.masked))]
    if not places:
        return []
    count = plan.distinct_examples
    examples = task.of_step(seed, step, count) if plan.first is None else task.following(seed, plan.first, count)
    if plan.sorts_examples:
        examples = task.longest_first(examples)
    if len(np.unique(examples)) == len(examples):
        batches = {own: task.divisible_batch(examples[list(own)], step) for own in places}
    else:
        pairs = np.stack([examples, count_repeats(examples)], axis=1)
        batches = {own: Divisible(partial(_batch, task, step), pairs[list(own)]) for own in places}
    return [batches[own] for own in places]


def first_batch(plan: Plan, task: Task[Any], seed: int) -> Batch:
    """Return the batch of a replica's self-check.

    For backprop it is one short example, to save memory: unlike a pass, the self-check holds all logits at once.
    """
    from zoray.model.forward.batch import shorten_rows

    if plan.first_width:
        batch = task.batch(task.longest_first(task.of_step(seed, 0, plan.examples))[-1:])
        return shorten_rows(batch, plan.first_width) if task.settings.architecture == "causal" else batch
    batches = pass_batches(plan, task, seed, 0, 0)  # a private plan has none
    return batches[0] if batches else task.batch(task.first(0, plan.rows))


def count_repeats(examples: Indices) -> Indices:
    """Return for each example how often it has occurred earlier in the step: [7, 3, 7] -> [0, 0, 1]."""
    seen: Counter[int] = Counter()
    repeats = np.zeros_like(examples)
    for place, example in enumerate(examples.tolist()):
        repeats[place] = seen[example]
        seen[example] += 1
    return repeats


def _batch(task: Task[Any], step: int, pairs: Indices) -> Batch:
    """Return the batch of (example, repeat) pairs. A repeated prompt gets new seeds for sampling (`draws`)."""
    batch = task.batch(pairs[:, 0], step)
    if "draws" not in batch:
        return batch
    draws = batch["draws"]
    repeats = pairs[:, 1].repeat(len(draws) // len(pairs)).tolist()
    seeds = [_seed(*row) for row in zip(draws.tolist(), repeats, strict=True)]
    return {**batch, "draws": draws.new_tensor(seeds), "repeats": draws.new_tensor(repeats)}


def _seed(first: int, repeat: int) -> int:
    if not repeat:
        return first
    return int(np.random.default_rng(np.random.SeedSequence(first, spawn_key=(repeat,))).integers(2**62))
