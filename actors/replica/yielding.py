"""Training yields to requests: while `zoray serve` generates, the run's replicas on the same machine pause.

The server holds a file lock for the time of a request. The lock ends with its process, so a killed server holds nobody
up. Process priorities would not do: GPUs ignore them, and Linux compares them only within one terminal's session.
With Ray's low priority alone, a request takes about 1.3 times as long beside a run.
"""

from __future__ import annotations

import fcntl
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import psutil

from zoray.step.records import Kind
from zoray.system import pulse

_POLL_SECONDS = 0.02

_PAUSE_FACTOR = 4.0
"""Longest pause of a pass, in compute times of the previous pass."""


@contextmanager
def serving_request(genesis: bytes) -> Iterator[None]:
    """Pause this machine's replicas of a run during the block. `genesis` is the hash of its ledger's header."""
    file = os.open(_lock_path(genesis), os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(file, fcntl.LOCK_SH)
        yield
    finally:
        os.close(file)


def is_serving(genesis: bytes) -> bool:
    """Return whether a server of this run works on a request on this machine."""
    try:
        with open(_lock_path(genesis), "rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _lock_path(genesis: bytes) -> str:
    # Not TMPDIR: Ray's workers may have another one than the server.
    return f"/tmp/zoray-serve-{os.getuid()}-{genesis.hex()[:16]}.lock"


class Yielding:
    """Pauses one replica for requests. Under constant requests, it still computes a fifth of the time.

    Args:
        genesis: Hash of the ledger's header, which identifies the run.
        modules: Modules before which the replica can pause.
        engine: vLLM's processes, if they compute for the replica. A pause suspends them.
    """

    def __init__(self, genesis: bytes, modules: Sequence[Any], engine: Sequence[psutil.Process]) -> None:
        self._genesis = genesis
        self._engine = engine
        self._computed: dict[Kind, float] = {}
        self._allowed = 0.0  # seconds that the current item may pause
        self._paused = 0.0
        for module in modules:
            module.register_forward_pre_hook(self.pause)

    @contextmanager
    def during(self, kind: Kind) -> Iterator[None]:
        """Allow pauses in the block, which runs one item. The first item of a kind is only timed."""
        self._allowed = _PAUSE_FACTOR * self._computed.get(kind, 0.0)
        self._paused = 0.0
        started = time.monotonic()
        done = threading.Event()

        def watch() -> None:
            while not done.wait(_POLL_SECONDS):
                self.pause()

        with ExitStack() as cleanup:
            if self._engine:
                watcher = threading.Thread(target=watch, daemon=True)
                watcher.start()
                cleanup.callback(watcher.join)
                cleanup.callback(done.set)
                cleanup.callback(setattr, self, "_allowed", 0.0)  # a finished item does not wait for a pause to end
            yield
        # A reward function goes on during a pause, so the difference alone may be near 0.
        seconds = time.monotonic() - started
        self._computed[kind] = max(seconds - self._paused, seconds / (1 + _PAUSE_FACTOR))

    def pause(self, *_: Any) -> None:
        """Wait while a server works on a request, for as long as the current item may."""
        if self._paused >= self._allowed or not is_serving(self._genesis):
            return
        started = time.monotonic()
        with suppress(psutil.NoSuchProcess), ExitStack() as cleanup:  # the pass reports an engine that has died
            cleanup.enter_context(pulse.waiting(self._allowed))
            for process in self._engine:
                process.suspend()
                cleanup.callback(process.resume)
            while time.monotonic() - started < self._allowed - self._paused and is_serving(self._genesis):
                time.sleep(_POLL_SECONDS)
        self._paused += time.monotonic() - started
