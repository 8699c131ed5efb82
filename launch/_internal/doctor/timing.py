"""How long a replica takes for a step, beside plain passes over the same rows."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch

from zoray._core.forward.batch import Batch
from zoray._core.records import PassResult, Step
from zoray._core.replica import Replica
from zoray._core.step import Committer, Worker
from zoray.errors import NumericsError

_PASSES = 3
"""Number of passes that are run. The others are taken to last as long."""

_REPEATS = 3
_REPEAT_BELOW = 0.5
"""Seconds below which work is repeated. Its best time counts."""


def time_worker(worker: Worker, learning_rate: float) -> str:
    """Run a step's first passes and two updates. All processes of a sharded replica must call this.

    Raises:
        NumericsError: The loss is not finite.
    """
    replica = worker.replica
    committer = Committer(worker.recipe)
    results: dict[int, PassResult] = {}
    kinds: list[str] = []

    def measure(part: int) -> None:
        results[part] = worker.run_pass(0, part)

    def plain_pass(batches: Sequence[Batch]) -> None:
        kinds.append(worker.recipe.estimator.plain_pass(replica, batches))

    def update() -> None:
        # The passes that were not run repeat the last one that was.
        last = results[len(results) - 1]
        of_step = [
            results.get(part) or replace(last, slopes=last.slopes[: len(members)])
            for part, members in enumerate(committer.passes)
        ]
        replica.apply(committer.commit(Step(replica.step, learning_rate), of_step).commit)
        replica.memory.free_copies()  # a streamed replica would put the update off

    passes = 0.0
    plain = 0.0
    for part in range(min(_PASSES, len(committer.passes))):
        passes += _seconds(replica, partial(measure, part))
        plain += _seconds(replica, partial(plain_pass, worker.data.of_pass(0, part)))
    if not all(math.isfinite(result.loss) for result in results.values()):
        raise NumericsError("The loss of the first step is not finite.", advice="try dtype bfloat16 or float32")
    update()  # the first one compiles the kernels
    update_seconds = _seconds(replica, update)
    # Each process of a sharded replica runs passes of its own.
    scale = math.ceil(len(committer.passes) / replica.memory.size) / len(results)
    step = scale * passes + update_seconds
    ratio = step / (scale * plain)
    return f"{step:.3g} s on one replica, {ratio:.2f} times its plain {kinds[0]} ({scale * plain:.3g} s)"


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
