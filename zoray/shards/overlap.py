"""Lets backward passes follow each other through a pipeline, in the order 1F1B (Narayanan et al. 2021).

Each shard runs as many forwards as there are shards from it to the head, and then a backward pass and a forward in
turn. With F for a forward and B for a backward pass, two shards run four passes so:

    rank 0, the head        F0 B0 F1 B1 F2 B2 F3 B3
    rank 1               F0 F1    B0 F2 B1 F3 B2    B3

A pass is the same code as if it ran alone, in a greenlet (`turns`) that pauses at each `Stage`. The order of the passes
is the same for forwards, for backward passes and for their ends, so all shards expect the same messages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Any

import torch
from greenlet import getcurrent

from zoray.shards.turns import Work


class Stage(IntEnum):
    """What a pass does next. At its `END`, the shards' parts of its gradient go to rank 0."""

    FORWARD = 1
    BACKWARD = 2
    END = 3


class _Pass(Work):
    """A work that pauses only at its stages, and not before each block."""

    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__(function)
        self.is_alone = True
        self.stage = 0
        self.needed_bytes = 0


def wait_for_stage(stage: Stage, needed_bytes: Callable[[], int] = int) -> None:
    """Pause until the calling pass may go on with a stage. Outside of `overlap`, do nothing.

    Args:
        needed_bytes: Before the forward, a function that returns the most memory that the pass takes in this shard.
    """
    work = getcurrent()
    if isinstance(work, _Pass):
        work.stage = stage
        work.needed_bytes = needed_bytes()
        work.pause(None)


@torch.enable_grad()  # greenlets share this state, so all passes must find the same
def overlap[T](functions: Sequence[Callable[[], T]], rank: int, agree: Callable[[int], int]) -> list[T]:
    """Run functions that each make one backward pass, and return their results. If one raises an error, all end.

    Args:
        agree: Function from the bytes of the largest pass to the number of passes that may be under way. All shards
            must get the same number.
    """
    passes = list(map(_Pass, functions))
    try:
        for work in passes:
            work.switch()
        at_once = agree(max(work.needed_bytes for work in passes))
        for begun, work in enumerate(passes, start=1):
            _run_past(Stage.BACKWARD, passes[:begun][: -min(rank + 1, at_once)])
            _run_past(Stage.END, passes[:begun][:-at_once])
            _run_past(Stage.FORWARD, [work])
        _run_past(Stage.BACKWARD, passes)
        _run_past(Stage.END, passes)
    finally:
        for work in passes:
            work.throw()  # unwinds a paused pass, and does nothing to one that has ended
    return [work.result for work in passes]


def _run_past(stage: Stage, passes: Sequence[_Pass]) -> None:
    for work in passes:
        while not work.dead and work.stage <= stage:
            work.switch()
