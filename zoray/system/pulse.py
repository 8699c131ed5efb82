"""The signs that this process gets on with its work. They tell a slow replica from a stuck one.

Long computations call `advance`, and waits that have a timeout of their own are in `waiting`. Neither touches a GPU. If
a kernel hangs, the host soon waits for it, and the count stands still.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

LONGEST_PREPARATION = 3600.0
"""Seconds for which work that cannot call `advance` counts as progress, such as compiling, or loading on a CPU."""

_count = 0
_last_piece = -math.inf
_waits_until = 0.0
_deadlines: list[float] = []


def advance() -> None:
    """Count a piece of work, such as a block of the model."""
    global _count
    _count += 1


def note_piece() -> None:
    """Count a piece of a file that has crossed the network."""
    global _last_piece
    _last_piece = time.monotonic()
    advance()


def last_piece() -> float:
    """Return the time of the last `note_piece`, by `time.monotonic`."""
    return _last_piece


def count() -> int:
    """Return a number that changes with each `advance`."""
    return _count


@contextmanager
def waiting(seconds: float) -> Iterator[None]:
    """Let the block count as progress, for at most these seconds."""
    deadline = time.monotonic() + seconds
    _deadlines.append(deadline)
    try:
        yield
    finally:
        _deadlines.remove(deadline)
        advance()


def begin_wait(seconds: float) -> None:
    """Let the next seconds count as progress, in which a library will sleep."""
    global _waits_until
    _waits_until = max(_waits_until, time.monotonic() + seconds)


def is_waiting() -> bool:
    """Return whether some thread is in `waiting` or has called `begin_wait`, and still has time."""
    return time.monotonic() < max([_waits_until, *_deadlines])
