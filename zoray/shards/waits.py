"""Adds up the time for which a process waits for weights or activations, without synchronizing with its GPU."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


class Waits:
    """A stopwatch for the device that computes.

    The host only tells a GPU to wait, and goes on. So there, a wait is the time between two events in the GPU's stream.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._seconds = 0.0
        self._pending = deque[tuple[Any, Any]]()

    @property
    def seconds(self) -> float:
        """Return the time of all waits that have ended."""
        self._collect()
        return self._seconds

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Count the block as a wait."""
        if self._device.type == "cuda":
            before = self._event()
            yield
            self._pending.append((before, self._event()))
            self._collect()
        else:
            started = time.perf_counter()
            yield
            self._seconds += time.perf_counter() - started

    def _event(self) -> Any:
        event: Any = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self._device))
        return event

    def _collect(self) -> None:
        while self._pending and self._pending[0][1].query():
            before, after = self._pending.popleft()
            self._seconds += before.elapsed_time(after) / 1000
