"""Tells how far a replica's process is with its request, from a thread beside the one that computes."""

from __future__ import annotations

import resource
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import PurePath
from types import FrameType
from typing import NamedTuple

from actors.transport.records import Pulse
from zoray.system import pulse

INTERVAL = 1.0
"""Seconds between two calls of `Watchdog.look`."""

_BUSY_SHARE = 0.05
_BUSY_LOOKS = 3
"""A process computes if it uses this share of a core, at this many looks in a row. An idle one has short bursts."""

_LEAST_BYTES = 256 << 10
"""Bytes between two looks that count as progress. An idle process writes some to its logs."""

_SHOWN_FRAMES = 12
_SHOWN_THREADS = 4
_COMPILERS = ("torch/_dynamo/convert_frame.py", "triton/compiler/compiler.py", "torch/utils/cpp_extension.py")


class _Request(NamedTuple):
    name: str
    began: float
    thread: int


class Watchdog:
    """Watches one process. It tells only whether there is progress: how much there is would depend on the data."""

    def __init__(self) -> None:
        self._request: _Request | None = None
        self._beats = 0
        self._count = 0
        self._bytes = 0
        self._busy_looks = 0
        self._cpu_seconds = time.process_time()
        self._looked = time.monotonic()

    @contextmanager
    def during(self, request: str) -> Iterator[None]:
        """Watch the block, which serves the request of this name."""
        self._request = _Request(request, time.monotonic(), threading.get_ident())
        try:
            yield
        finally:
            self._request = None

    def look(self, shows_stacks: bool) -> Pulse | None:
        """Return how far the request is, or None if there is none that has taken a while."""
        request = self._request
        now = time.monotonic()
        computes = self._has_computed(now)
        loads = self._has_loaded()
        if request is None or now - request.began < INTERVAL:
            return None
        # This call's own frame would form a cycle, which keeps the tensors of all frames until a garbage collection.
        frames = sys._current_frames() | {threading.get_ident(): sys._getframe(1)}
        # Libraries load and prepare a model without a word. A hung GPU keeps a core busy too.
        is_start = request.name != "work"
        prepares = (is_start and computes and not _uses_gpu()) or any(map(_is_compiling, frames.values()))
        may_prepare = now - request.began < pulse.LONGEST_PREPARATION
        if pulse.count() != self._count or pulse.is_waiting() or (is_start and loads) or (prepares and may_prepare):
            self._count = pulse.count()
            self._beats += 1
            return Pulse(request.name, self._beats)
        stacks = _stacks(frames, request.thread) if shows_stacks else "a place that is hidden, as its data are"
        return Pulse(request.name, self._beats, stacks)

    def _has_computed(self, now: float) -> bool:
        """Return whether the process has kept a CPU busy during the last calls."""
        used = time.process_time() - self._cpu_seconds
        elapsed = now - self._looked
        self._cpu_seconds += used
        self._looked = now
        self._busy_looks = self._busy_looks + 1 if used > _BUSY_SHARE * elapsed else 0
        return self._busy_looks >= _BUSY_LOOKS

    def _has_loaded(self) -> bool:
        before = self._bytes
        self._bytes = _bytes_moved()
        return self._bytes - before >= _LEAST_BYTES


def _bytes_moved() -> int:
    """Return the bytes that the process has read from disks and written to them, plus its peak of memory."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return 512 * (usage.ru_inblock + usage.ru_oublock) + usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def _uses_gpu() -> bool:
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)  # torch may be half imported
    return bool(is_initialized and is_initialized())


def _is_compiling(innermost: FrameType) -> bool:
    return any(frame.f_code.co_filename.endswith(_COMPILERS) for frame, _ in traceback.walk_stack(innermost))


def _stacks(frames: dict[int, FrameType], serving: int) -> str:
    """Return the stack of the serving thread, and those of other threads in the package `zoray`, such as a sweep's."""
    others = (frame for frame in frames.values() if _is_in_library(frame))
    stacks = dict.fromkeys(_stack(frame) for frame in (frames.get(serving), *others) if frame)
    return "; another thread at ".join(list(stacks)[:_SHOWN_THREADS])


def _is_in_library(innermost: FrameType) -> bool:
    return any(frame.f_globals.get("__name__", "").startswith("zoray.") for frame, _ in traceback.walk_stack(innermost))


def _stack(innermost: FrameType) -> str:
    """Return the innermost frames, without their lines of source, which may have a user's secrets."""
    places = [
        f"{'/'.join(PurePath(frame.f_code.co_filename).parts[-2:])}:{line} in {frame.f_code.co_name}"
        for frame, line in traceback.walk_stack(innermost)
    ]
    return " -> ".join(reversed(places[:_SHOWN_FRAMES]))
