"""How long a replica takes for a step, beside plain passes over the same rows."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch

from zoray.errors import NumericsError
from zoray.estimators.backprop import Backprop
from zoray.estimators.base import Estimator
from zoray.estimators.one_sided import OneSided
from zoray.forward.batch import Batch, join_batches
from zoray.methods.passes import PassResult
from zoray.replica import Replica
from zoray.trainables.batches import Batches

_PASSES = 3
"""Passes that are run. The others are taken to last as long."""

_REPEATS = 3
_REPEAT_BELOW = 0.5
"""Work that takes fewer seconds is repeated, and its best time counts."""


def time_step(replica: Replica, estimator: Estimator, batches: Batches, learning_rate: float) -> str:
    """Run a step's first passes and two updates. All processes of a sharded replica must call this.

    Raises:
        NumericsError: the loss is not finite.
    """
    results: dict[int, PassResult] = {}

    def measure(part: int, of_pass: Sequence[Batch]) -> None:
        results[part] = estimator.measure(replica, 0, part, of_pass)

    def update() -> None:
        # The passes that were not run repeat the last one that was.
        last = results[len(results) - 1]
        of_step = [
            results.get(part) or replace(last, slopes=last.slopes[: len(members)])
            for part, members in enumerate(estimator.passes)
        ]
        decided = estimator.decide(replica.step, of_step, learning_rate=learning_rate, previous=bytes(32))
        replica.apply(decided.commit)
        replica.memory.free_copies()  # a streamed replica would put the update off

    passes = 0.0
    plain = 0.0
    for part in range(min(_PASSES, len(estimator.passes))):
        of_pass = batches.of_pass(0, part)
        passes += _seconds(replica, partial(measure, part, of_pass))
        plain += _seconds(replica, partial(_plain_pass, replica, estimator, of_pass))
    if not all(math.isfinite(result.loss) for result in results.values()):
        raise NumericsError("The loss of the first step is not finite.", advice="try dtype bfloat16 or float32")
    update()  # the first one compiles the kernels
    update_seconds = _seconds(replica, update)
    # Each process of a sharded replica runs passes of its own.
    scale = math.ceil(len(estimator.passes) / replica.memory.size) / len(results)
    step = scale * passes + update_seconds
    kind = "forward and backward passes" if isinstance(estimator, Backprop) else "forward passes"
    return f"{step:.3g} s on one replica, {step / (scale * plain):.2f} times its plain {kind} ({scale * plain:.3g} s)"


def _plain_pass(replica: Replica, estimator: Estimator, batches: Sequence[Batch]) -> None:
    """Run the rows of a pass, without directions."""
    if isinstance(estimator, Backprop):
        # One sketch, of the lowest parameter, makes the backward pass go all the way down.
        ranks = dict(zip((spec.name for spec in replica.layout.specs), estimator.ranks, strict=True))
        lowest = next(name for name, _ in replica.model.named_parameters() if all(ranks.get(name, (0, 0))))
        only_lowest = [pair if name == lowest else (0, 0) for name, pair in ranks.items()]
        replica.sketcher(batches[0]).backward(0, batches[0], only_lowest, estimator.checkpointing)
        return
    rows = join_batches([*batches] * (1 if isinstance(estimator, OneSided) else 2))
    if replica.objective.generates:
        replica.evaluate(rows)
        return
    losses = replica.loss_function(rows)
    with torch.no_grad(), replica.memory.forwards():
        losses(rows)


def _seconds(replica: Replica, work: Callable[[], None]) -> float:
    best = math.inf
    for _ in range(_REPEATS):
        started = time.perf_counter()
        work()
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.synchronize()
        best = min(best, time.perf_counter() - started)
        if replica.memory.total(int(best > _REPEAT_BELOW)):  # all processes of the replica stop together
            break
    return best
