"""The main module of the process that runs the user's code: `python -m zoray.user_code.server PIPE`.

It answers the requests of a `host.ServiceHost`. The process leads a session, which has all its forks.
"""

from __future__ import annotations

import logging
import os
import pickle
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from logging.handlers import BufferingHandler
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle

import psutil

from zoray.errors import ConfigError
from zoray.user_code.calls import describe, run_calls_until_readable
from zoray.user_code.host import FORK, LOAD, empty_output

_MAX_OUTPUT_BYTES = 16 << 20
"""Size of the output beyond which its file is emptied during a call."""

_warnings = BufferingHandler(sys.maxsize)
"""Holds this package's warnings until the next reply."""


class _Server:
    """Answers the requests on one pipe."""

    def __init__(self, descriptor: int, service: object = None) -> None:
        os.set_inheritable(descriptor, False)
        self._pipe = Connection(descriptor)
        self._service = service

    def serve(self) -> None:
        """Reply to each request with the fields of its `Outcome`, until the pipe is closed."""
        own: dict[str, Callable[..., object]] = {LOAD: self._load, FORK: self._fork}
        with suppress(EOFError, ConnectionError):
            while True:
                run_calls_until_readable(self._pipe.fileno())
                request = self._pipe.recv_bytes()
                started = time.perf_counter()
                result = None
                failure = None
                try:
                    method, arguments = pickle.loads(request)
                    result = (own.get(method) or getattr(self._service, method))(*arguments)
                except Exception as error:
                    failure = describe(error)
                warnings = tuple(record.getMessage() for record in _warnings.buffer)
                _warnings.flush()
                self._pipe.send_bytes(pickle.dumps((result, failure, time.perf_counter() - started, False, warnings)))

    def _load(self, load: Callable[[], object]) -> ConfigError | None:
        try:
            self._service = load()
        except ConfigError as error:
            return error
        return None

    def _fork(self, *ended: int) -> int:
        """Return the id of a fork that serves the pipe sent with the request. Reap the forks that were killed."""
        descriptor = recv_handle(self._pipe)
        for pid in ended:  # until now, no other process could get its id
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)  # in case that it has left its process group
                os.waitpid(pid, 0)

        def serve() -> None:
            self._pipe.close()
            _Server(descriptor, self._service).serve()

        pid = _run_in_fork(serve)
        os.close(descriptor)
        os.setpgid(pid, pid)  # the fork runs none of the user's code before it gets a request
        return pid


def _run_in_fork(run: Callable[[], None]) -> int:
    if pid := os.fork():
        return pid
    try:
        run()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def _guard(leader: int, pipe: int) -> None:
    """Wait until the leader of this session is gone, and then end all of the session's process groups.

    Ray kills the children of a worker that exits, but not theirs: forks and the workers of a pool would stay forever.
    """
    os.close(pipe)
    while os.getppid() == leader:
        time.sleep(1.0)
    for pid in psutil.pids():
        with suppress(OSError):
            if pid and os.getsid(pid) == leader and (group := os.getpgid(pid)) != leader:
                os.killpg(group, signal.SIGKILL)
    os.killpg(leader, signal.SIGKILL)


def _watch_parent(parent: int) -> None:
    """Keep the output small, and end this process when its parent is gone, whatever the user's code does."""
    while os.getppid() == parent:
        with suppress(OSError):
            if os.fstat(2).st_size > _MAX_OUTPUT_BYTES:
                empty_output(2)
        time.sleep(1.0)
    os._exit(1)


def main() -> None:
    """Serve requests until the pipe is closed."""
    pipe = int(sys.argv[1])
    _run_in_fork(partial(_guard, os.getpid(), pipe))
    sys.stdout = open(os.devnull, "w", errors="replace")  # noqa: SIM115 (what the user's code prints is dropped)
    threading.Thread(target=_watch_parent, args=[os.getppid()], daemon=True).start()
    logger = logging.getLogger(__package__)
    logger.setLevel(logging.WARNING)  # whatever the user's code does to the root logger
    logger.propagate = False
    logger.addHandler(_warnings)
    _Server(pipe).serve()


if __name__ == "__main__":
    main()
