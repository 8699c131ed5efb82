"""How the commands that keep a Ray react to signals."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from actors.cluster.own_ray import OwnRay

STOPPED = 130
"""Exit status of a run that was stopped and can be resumed, as after Ctrl-C."""

_GRACE_SECONDS = 8.0
"""Seconds in which a command hands its run on and says so, once its Ray has ended."""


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


@contextmanager
def leaving_with_own_ray(farewell: str) -> Iterator[None]:
    """Exit with a line if a signal has ended this process's own Ray too, and the block does not end soon after.

    A call to a Ray that has gone may block for a minute, and no Python handler runs meanwhile. Ray then aborts.
    """
    own_ray = OwnRay()
    ended = threading.Event()
    reader, writer = socket.socketpair()
    writer.setblocking(False)

    def watch() -> None:
        with reader:
            while (number := reader.recv(1)) and number[0] not in (signal.SIGINT, signal.SIGTERM):
                pass
            while not ended.wait(_GRACE_SECONDS / 10):
                if own_ray.has_ended and not ended.wait(_GRACE_SECONDS):
                    os.write(1, f"{farewell}\n".encode(errors="replace"))
                    os._exit(STOPPED)

    before = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    threading.Thread(target=watch, daemon=True, name="own-ray").start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(before)
        ended.set()
        writer.close()
