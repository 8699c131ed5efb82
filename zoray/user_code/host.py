"""Runs the user's code in a process of its own: it may hang, print, or end that process, and training goes on.

The process holds one object, its *service*. A request names a method of the service, and the reply is an `Outcome`.
Requests that must run at the same time go to forks of the process. `server` is the other end of the pipes.
"""

from __future__ import annotations

import logging
import os
import pickle
import selectors
import signal
import socket
import subprocess
import sys
import time
import weakref
from collections.abc import Callable
from contextlib import nullcontext, suppress
from multiprocessing.connection import Connection
from multiprocessing.reduction import send_handle
from tempfile import TemporaryFile
from typing import Any, NamedTuple

from zoray.errors import ConfigError, RunError, ZorayError
from zoray.masking import mask_secrets
from zoray.system import pulse

_log = logging.getLogger(__name__)
_log.addHandler(logging.NullHandler())  # for the run's log: a command has printed the warnings of its own import

IMPORT_TIMEOUT = 900.0
"""Seconds that the user's modules have to load."""

LOAD = "load the service"
FORK = "fork the process"
"""The two requests that the process answers itself. No method can have these names."""

LIMITS_ADVICE = "raise the machine's limits of processes and open files"

_FORK_TIMEOUT = 60.0
"""Seconds that the process has to fork."""

_QUOTED_BYTES = 500
"""Length of the end of the output that a failure quotes."""

Request = tuple[str, tuple[Any, ...]]
"""The name of a method of the service, and its arguments."""


class Outcome(NamedTuple):
    """The result of a request, or why there is none.

    Attributes:
        is_lost: Whether the process hangs or has ended. `failure` then lacks a subject: "has ended its process".
        warnings: What this package has logged in the process since its last reply.
    """

    result: Any
    failure: str | None
    seconds: float
    is_lost: bool = False
    warnings: tuple[str, ...] = ()


class ServiceProcess(NamedTuple):
    """A process that answers requests. It leads a process group, with all that the user's code starts."""

    pid: int
    pipe: Connection

    def kill(self) -> None:
        """End the process group, once: another process may get its id later."""
        if not self.pipe.closed:
            with suppress(OSError):  # macOS refuses a group of zombies
                os.killpg(self.pid, signal.SIGKILL)
            self.pipe.close()


class OpenRequests:
    """Requests that workers are at, one each. A worker that is late or gone is killed.

    An outcome does not depend on when it is collected: a worker reports how long it has taken.

    Args:
        seconds: Timeout of a request.
        grace: Further seconds, in which a worker can report the timeout itself.
    """

    def __init__(self, seconds: float, grace: float = 0.0) -> None:
        self._limit = seconds + grace
        self._late = Outcome(None, f"takes longer than {seconds:g} s", seconds, is_lost=True)
        self._sent: dict[ServiceProcess, float] = {}  # the oldest first
        self._pipes = selectors.PollSelector()

    def __len__(self) -> int:
        return len(self._sent)

    def send(self, worker: ServiceProcess, request: Request) -> None:
        message = pickle.dumps(request)
        self._pipes.register(worker.pipe, selectors.EVENT_READ, worker)
        self._sent[worker] = time.monotonic()
        with suppress(OSError):  # its end of the pipe is closed, which `collect` finds
            worker.pipe.send_bytes(message)

    def collect(self, wait: bool) -> dict[ServiceProcess, Outcome]:
        """Return the outcomes that there are. With `wait`, return once there is one, or the next timeout is due."""
        if not self._sent:
            return {}
        now = time.monotonic()
        due = next(iter(self._sent.values())) + self._limit - now
        with pulse.waiting(due) if wait else nullcontext():
            ready = self._pipes.select(max(0.0, due) if wait else 0.0)
        outcomes = {worker: self._late for worker, sent in self._sent.items() if now - sent > self._limit}
        outcomes |= {key.data: self._receive(key.data) for key, _ in ready}
        for worker, outcome in outcomes.items():
            self._pipes.unregister(worker.pipe)
            del self._sent[worker]
            if outcome.is_lost:
                worker.kill()
        return outcomes

    def _receive(self, worker: ServiceProcess) -> Outcome:
        try:
            outcome = Outcome(*worker.pipe.recv())
        except (EOFError, OSError):
            return Outcome(None, "has ended its process", time.monotonic() - self._sent[worker], is_lost=True)
        for text in outcome.warnings:
            _log.warning("%s", text)
        return self._late if outcome.seconds > self._limit else outcome


class ServiceHost:
    """The process of a service, with its forks. All end with this object, or with the program.

    Args:
        load: Returns the service, in the new process. It imports the user's modules.
        identify: Returns the names of the user's functions, with digests of their source.
        name: The user's code, for errors.
        where: The key that names it.

    Attributes:
        identity: What `identify` returned at the start.

    Raises:
        ConfigError: The code cannot be imported.
    """

    def __init__(self, load: Callable[[], object], identify: Callable[[], str], name: str, where: str) -> None:
        self.name = name
        self._where = where
        self._load = load
        self._identify = identify
        self._output = TemporaryFile()  # noqa: SIM115 (it outlasts each process)
        weakref.finalize(self, self._output.close)
        if error := self._start():  # before the import in this process, which nothing could end if it hangs
            raise error
        self.identity = identify()

    def is_alive(self) -> bool:
        """Return whether the process runs. One that was lost is started again by the next call."""
        return not self._root.pipe.closed

    def close(self) -> None:
        """End the process and its forks, and all that they have started."""
        self._finalizer()

    def _ask(self, request: Request, seconds: float, grace: float = 0.0) -> Outcome:
        """Return the outcome of a request to the process itself. After a failure, the process is ended."""
        requests = OpenRequests(seconds, grace)
        outcome: Outcome | None = None
        try:
            requests.send(self._root, request)
            while outcome is None:
                outcome = requests.collect(wait=True).get(self._root)
        finally:
            if outcome is None or outcome.failure is not None:
                self.close()
        return outcome

    def _fork(self) -> ServiceProcess:
        """Return a new fork of the process, or raise an `OSError`."""
        ended = [fork for fork in self._forks if fork.pipe.closed]
        self._forks.difference_update(ended)
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._root.pipe.send((FORK, tuple(fork.pid for fork in ended)))
            send_handle(self._root.pipe, theirs.fileno(), 0)
            try:
                reply = Outcome(*self._root.pipe.recv()) if self._root.pipe.poll(_FORK_TIMEOUT) else None
            except EOFError:
                reply = None
            if reply is None or reply.failure:
                raise OSError(reply.failure if reply else "the process to fork does not reply")
            fork = ServiceProcess(reply.result, Connection(ours.detach()))
        self._forks.add(fork)
        return fork

    def _restart(self) -> ZorayError | None:
        """Replace the process, as `_start` does. Raise a `RunError` if other replicas have another source."""
        self.close()
        if self._identify() != self.identity:
            advice = "undo the change, or keep it for the rest of the run"
            raise RunError(f"{self.name} was edited during the run.", where=self._where, advice=advice)
        return self._start()

    def _start(self) -> ZorayError | None:
        """Start the process. Return the error if that fails, but raise it if the import hangs."""
        try:
            process, self._root = _launch(self._output.fileno())
        except OSError as refusal:
            what = f"No process can be started for {self.name}: {refusal}."
            return RunError(what, where=self._where, advice=LIMITS_ADVICE)
        self._forks: set[ServiceProcess] = set()
        # Unlike `__del__`, this runs before the interpreter takes its modules apart.
        self._finalizer = weakref.finalize(self, _end, process, self._root, self._forks)
        outcome = self._ask((LOAD, (self._load,)), IMPORT_TIMEOUT)
        output = self._quoted_output()
        if outcome.failure is None:
            error: ConfigError | None = outcome.result
            if error:
                self.close()
            return error
        what = f"{self.name} cannot be imported: {'its module ' if outcome.is_lost else ''}{outcome.failure}{output}."
        if outcome.seconds >= IMPORT_TIMEOUT:
            advice = "see what it waits for; load large models in the first call, with a higher timeout for calls"
            raise ConfigError(what, where=self._where, advice=advice)
        return ConfigError(what, where=self._where, advice="correct the code of the module")

    def _quoted_output(self) -> str:
        """Return a clause with the end of what the processes have printed since the last call, or an empty text."""
        descriptor = self._output.fileno()
        start = max(0, os.fstat(descriptor).st_size - _QUOTED_BYTES)
        text = os.pread(descriptor, _QUOTED_BYTES, start).decode(errors="replace")
        empty_output(descriptor)
        words = "".join(character if character.isprintable() else " " for character in mask_secrets(text)).split()
        return f"; its output ends: {' '.join(words)}" if words else ""


def empty_output(descriptor: int) -> None:
    """Empty the file of the output. All processes that write to it share its position."""
    os.lseek(descriptor, 0, os.SEEK_SET)
    os.ftruncate(descriptor, 0)


def _launch(output: int) -> tuple[subprocess.Popen[bytes], ServiceProcess]:
    """Run `server` in a session of its own. It prints into the file with the descriptor `output`."""
    search_path = os.pathsep.join(path or os.getcwd() for path in sys.path)
    # With a random hash seed, a set of texts has another order in each replica, and one seed draws different tasks.
    environment = {"PYTHONHASHSEED": "0", **os.environ, "PYTHONPATH": search_path}
    ours, theirs = socket.socketpair()
    with ours, theirs:
        # -P: the working directory is not put in front of the other modules.
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "zoray.user_code.server", str(theirs.fileno())],
            env=environment,
            pass_fds=[theirs.fileno()],
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
        return process, ServiceProcess(process.pid, Connection(ours.detach()))


def _end(process: subprocess.Popen[bytes], root: ServiceProcess, forks: set[ServiceProcess]) -> None:
    for worker in (*forks, root):
        worker.kill()
    process.wait()
