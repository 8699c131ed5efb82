"""A time limit for a call that may hang in C++ with the GIL, where no thread and no signal handler of Python runs.

So another process keeps the time. It is this file, as a script that imports only the standard library.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_GRACE = 20.0
"""Seconds that the interrupted block has to end."""

_POLL_INTERVAL = 0.1


class Overdue(BaseException):
    """A block has taken too long. It is no `Exception`, which the loops of libraries would catch and try again."""


@contextmanager
def time_limit(seconds: float, message: str) -> Iterator[None]:
    """Raise `Overdue` in the block after some seconds. Only the main thread may call this.

    If that does not end the block, `message` is printed to standard error, and this process is killed.
    """

    def interrupt(*_: object) -> None:
        raise Overdue

    command = [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(seconds), str(_GRACE), message]
    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=2, stderr=subprocess.DEVNULL) as watchdog:
            try:
                yield
            finally:
                watchdog.kill()
    finally:
        signal.signal(signal.SIGUSR1, before)


def _watch(parent: int, seconds: float, grace: float, message: str) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C does not end a parent that hangs
    if _parent_ends_within(seconds):
        return
    os.kill(parent, signal.SIGUSR1)
    if not _parent_ends_within(grace):
        try:
            print(message, flush=True)
        finally:
            os.kill(parent, signal.SIGKILL)


def _parent_ends_within(seconds: float) -> bool:
    """Wait for the end of standard input. Polls are counted, because a clock runs on after Ctrl-Z."""
    return any(select.select([sys.stdin], [], [], _POLL_INTERVAL)[0] for _ in range(round(seconds / _POLL_INTERVAL)))


if __name__ == "__main__":
    _watch(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3]), sys.argv[4])
