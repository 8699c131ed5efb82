"""The signals that ask a command to end: Ctrl-C, SIGTERM, and the closing of its terminal."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def on_signal(action: Callable[[], None]) -> Iterator[None]:
    """Call `action` during the block on Ctrl-C, on SIGTERM, and once when the terminal is closed.

    The action must not raise: an exception in the middle of Ray's C++ code aborts the process.
    """

    def on_closed_terminal(*_: object) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        nowhere = os.open(os.devnull, os.O_WRONLY)  # what is printed from now on would be an error
        os.dup2(nowhere, 1)
        os.dup2(nowhere, 2)
        action()

    before = {number: signal.signal(number, lambda *_: action()) for number in (signal.SIGINT, signal.SIGTERM)}
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        before[signal.SIGHUP] = signal.signal(signal.SIGHUP, on_closed_terminal)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
