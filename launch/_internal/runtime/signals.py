"""How the commands that keep a Ray react to signals."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

STOPPED = 130
"""Exit status of a run that was stopped and can be resumed, as after Ctrl-C."""


@contextmanager
def on_signal(action: Callable[[], None]) -> Iterator[list[int]]:
    """Call `action` during the block on Ctrl-C, on SIGTERM, and once when the terminal is closed.

    The action must not raise: an exception in the middle of Ray's C++ code aborts the process.

    Yields:
        The signals that have come.
    """
    received: list[int] = []

    def handle(number: int, _: object) -> None:
        received.append(number)
        if number == signal.SIGHUP:
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
            nowhere = os.open(os.devnull, os.O_WRONLY)  # what is printed from now on would be an error
            os.dup2(nowhere, 1)
            os.dup2(nowhere, 2)
        action()

    before = {number: signal.signal(number, handle) for number in (signal.SIGINT, signal.SIGTERM)}
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        before[signal.SIGHUP] = signal.signal(signal.SIGHUP, handle)
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
