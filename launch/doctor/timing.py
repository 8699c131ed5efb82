"""Times real steps and evaluations on a trial replica, for the time of the whole run."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import NamedTuple

import torch

from zoray.step.batches import Batches
from zoray.step.records import Kind, Step
from zoray.step.step import Committer, Worker

_SECONDS = 5.0
"""Time after which no further step begins."""

_MOST_STEPS = 10
_MOST_PASSES = 8
_MOST_BATCHES = 4


class Timing(NamedTuple):
    """Seconds on one replica: of a pass, of an update, and of an eval batch at its first use and at a later one."""

    of_pass: float
    update: float
    first_batch: float
    batch: float


def time_steps(worker: Worker, batches: Batches, learning_rate: float) -> Timing:
    """Train a few steps, and evaluate a few batches. All processes of a sharded replica must call this."""
    replica = worker.replica
    committer = Committer(worker.recipe)
    parts = _evenly(len(committer.passes), _MOST_PASSES)
    passes: list[float] = []
    updates: list[float] = []
    began = time.perf_counter()
    while len(passes) < _MOST_STEPS and not replica.memory.total(int(time.perf_counter() - began > _SECONDS)):
        works = [partial(worker.run_pass, replica.step, part) for part in parts]
        with replica.predicted(replica.step):
            results, seconds = timed(partial(_run, worker, Kind.PASS, works))
        passes.append(seconds / len(parts))
        # The passes that were not run repeat the first one.
        measured = dict(zip(parts, results, strict=True))
        of_step = [
            measured.get(part) or replace(results[0], slopes=results[0].slopes[: len(members)])
            for part, members in enumerate(committer.passes)
        ]
        step = Step(replica.step, learning_rate)
        updates.append(timed(lambda: replica.apply(committer.commit(step, of_step).commit))[1])  # noqa: B023

    def evaluate(number: int) -> object:
        return worker.evaluate(batches.of_evaluation(number))

    evaluations = [partial(evaluate, number) for number in _evenly(batches.task.eval_batches, _MOST_BATCHES)]
    if not evaluations:
        return Timing(fmean(passes), fmean(updates), 0.0, 0.0)
    first, later = (timed(partial(_run, worker, Kind.EVAL, evaluations))[1] / len(evaluations) for _ in range(2))
    return Timing(fmean(passes), fmean(updates), first, later)


def _evenly(total: int, most: int) -> list[int]:
    """Return evenly spaced numbers below a total. Passes and eval batches are sorted by the length of their rows."""
    count = min(total, most)
    return [math.floor((index + 0.5) * total / count) for index in range(count)]


def _run[T](worker: Worker, kind: Kind, works: Sequence[Callable[[], T]]) -> list[T]:
    return worker.replica.memory.sweep(works) if kind in worker.swept else [work() for work in works]


def timed[T](work: Callable[[], T]) -> tuple[T, float]:
    """Return the result of some work, and its seconds until the GPU has finished too."""
    started = time.perf_counter()
    result = work()
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.synchronize()
    return result, time.perf_counter() - started
