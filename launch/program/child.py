"""Runs the function of a command in a child process.

Commands set signal handlers and environment variables, start Ray, and may exit at once. In a child, none of that
touches the program, so it may call from any thread, and several times. The two talk through the files of a `Mailbox`,
which never block either of them.
"""

from __future__ import annotations

import atexit
import errno
import json
import os
import pickle
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from actors.replica.fork_server import python_command
from launch.program.screen import Screen
from zoray.errors import ResourceError, RunError, ZorayError
from zoray.run_file.uploads import JOB_CONFIG
from zoray.system.deleting import Proof, remove_tree
from zoray.system.files import cache_root

if TYPE_CHECKING:
    from actors.metrics.status import RunStatus

POLL_SECONDS = 0.1

STOP_TIMEOUT = 120.0
"""Seconds that a child has to stop when the program ends."""

_STOPPED = (130, -signal.SIGINT, -signal.SIGTERM)
"""Exit statuses of a child that was stopped. It does not reply then."""

_FORCING_COLORS = ("FORCE_COLOR", "CLICOLOR_FORCE", "TTY_COMPATIBLE", "TTY_INTERACTIVE")
"""Variables that make a file count as a terminal. Jupyter sets some."""

_WORDS = {
    "the command line": "the call",
    "--adapter": "adapter=True",
    "--trust": "trust=True",
    "--check-base": "check_base=True",
    "--to": "the argument `to`",
}
"""What the errors of commands call their arguments, and what a call does."""

_WORD = re.compile(rf"(?<![^\s(])({'|'.join(_WORDS)})(?=[.,;:)]*(\s|$))")
"""One of them that stands alone, and is no part of a path or of another flag."""

_DISK_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@dataclass(frozen=True)
class Mailbox:
    """A private folder with the messages between a program and its child, and the inputs of the call.

    The program writes `call`. The child writes `run` once that has a folder, `status` again and again, and `reply`.
    A child that stays takes any number of `question`, and puts an `answer` to each.
    """

    path: Path

    @classmethod
    @contextmanager
    def new(cls) -> Iterator[Mailbox]:
        """Yield a new mailbox. It is deleted if the block fails, and otherwise by the child that gets it."""
        parent = cache_root() / "calls"
        try:
            parent.mkdir(parents=True, exist_ok=True)
            mailbox = cls(Path(tempfile.mkdtemp(dir=parent)).resolve())
        except OSError as error:
            raise _not_written(error, parent) from error
        try:
            yield mailbox
        except BaseException:
            mailbox.delete()
            raise

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Explain a failure to write here. Other errors, as of the code that makes rows, pass unchanged."""
        try:
            yield
        except OSError as error:
            if error.errno in _DISK_FULL or Path(str(error.filename)).is_relative_to(self.path):
                raise _not_written(error, self.path) from error
            raise

    @property
    def inputs(self) -> Path:
        """Return the folder for the rows and the code of the call."""
        return self.path / "inputs"

    def put(self, name: str, message: object) -> None:
        """Write a message, or replace it."""
        draft = self.path / f"{name}.draft"
        draft.write_bytes(pickle.dumps(message))
        draft.replace(self.path / name)

    def read(self, name: str) -> bytes | None:
        """Return the pickle of a message, or None if there is none yet."""
        with suppress(FileNotFoundError):
            return (self.path / name).read_bytes()
        return None

    def take(self, name: str) -> bytes | None:
        """Do as `read`, and let the next look find nothing until another message is put."""
        with suppress(FileNotFoundError):
            return (self.path / name).replace(self.path / f"{name}.taken").read_bytes()
        return None

    def delete(self) -> None:
        """Delete the folder."""
        remove_tree(self.path, Proof.made(self.path), ignore_errors=True)


class Child:
    """A process that calls a function of `launch.program.called`. It ends with the program at the latest.

    Args:
        function: Name of the function. It gets the mailbox, and `arguments`.

    Attributes:
        is_reported: Whether the program has been told how it ended.
    """

    def __init__(self, mailbox: Mailbox, function: str, **arguments: object) -> None:
        self._mailbox = mailbox
        self._last_messages: dict[str, bytes | None] = {}
        self._printed = 0
        self._interrupts = 0
        self.is_reported = False
        self._ended = threading.Event()
        self._lock = threading.Lock()
        self._parent = os.getpid()
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 (it is read after the process has ended)
        with mailbox.writing():
            mailbox.put("call", (function, arguments))
        try:
            # In a group of its own, so that Ctrl-C in another cell or at the prompt does not reach a background run.
            self._process = subprocess.Popen(
                python_command("launch.program.called:main", mailbox.path, self._parent),
                env=_environment(),
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
                process_group=0,
            )
        except OSError as error:
            what = f"Zoray's process cannot be started: {error.strerror or error}."
            advice = "check the free memory, and the limits on processes and open files (ulimit -a)"
            raise ResourceError(what, where=sys.executable, advice=advice) from error
        atexit.register(self._end_with_program)
        self._cleaner = threading.Thread(target=self._clean_up_after_end, daemon=True)
        self._cleaner.start()

    def __del__(self) -> None:
        self._output.close()

    @property
    def is_alive(self) -> bool:
        """Return whether the process runs."""
        return not self._ended.is_set()

    @property
    def address(self) -> str | None:
        """Return the address of its run, once that has passed the first checks."""
        address: str | None = self._message("run")
        return address

    @property
    def status(self) -> RunStatus | None:
        """Return the latest status of its run."""
        status: RunStatus | None = self._message("status")
        return status

    def follow(self, screen: Screen, until_begun: bool = False) -> None:
        """Show what the process does until it ends, or only until its run has an address.

        Raises:
            KeyboardInterrupt: The program was interrupted, and the process has ended.
        """
        try:
            self._show(screen, until_begun)
        except BaseException:  # also the SystemExit of a program's own signal handler
            while self.is_alive:
                with suppress(KeyboardInterrupt):
                    self.interrupt()
                    self._show(screen, until_begun=False)
            self.is_reported = True
            raise

    def interrupt(self) -> None:
        """Stop the process as Ctrl-C would. The second call hurries it, and the third kills it."""
        self._interrupts += 1
        self._signal(signal.SIGINT if self._interrupts < 3 else signal.SIGKILL)

    def end(self) -> None:
        """Kill a process that has nothing to save, and wait for its end. In a fork of the program, do nothing."""
        if os.getpid() == self._parent:
            self.is_reported = True
            atexit.unregister(self._end_with_program)
            self._signal(signal.SIGKILL)
            if threading.current_thread() is not self._cleaner:  # any thread may collect garbage
                self.join()

    def print_news(self, screen: Screen) -> None:
        """Print the lines that the process has written since the last time."""
        if lines := self._new_lines():
            screen.print(lines)

    def join(self, timeout: float | None = None) -> None:
        """Wait until the process has ended."""
        self._ended.wait(timeout)

    def result(self, may_stop: bool = True) -> Any:
        """Return what the function has returned. The process has ended.

        Args:
            may_stop: Whether a signal or `zoray stop` is a regular end, with the result None.

        Raises:
            ZorayError: The function has raised it, or the process has died.
        """
        self.is_reported = True
        atexit.unregister(self._end_with_program)
        reply = self._message("reply")
        if isinstance(reply, ZorayError):
            raise as_of_call(reply)
        code = self._process.returncode
        is_stopped = code in _STOPPED or self._interrupts > 0
        if self._last_messages["reply"] is None and not (may_stop and is_stopped):
            how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"has ended with status {code}"
            advice = "see its output, and whether memory ran out. What a run has committed is kept: resume it"
            raise RunError(f"Zoray's process {how}.", where=self.address, advice=advice)
        return reply

    def _show(self, screen: Screen, until_begun: bool) -> None:
        while True:
            is_over = self._ended.wait(POLL_SECONDS) or (until_begun and self.address is not None)
            self.print_news(screen)
            if is_over:
                return
            if status := self.status:
                screen.show(status)

    def _new_lines(self) -> str:
        file = self._output.fileno()
        new = os.pread(file, os.fstat(file).st_size - self._printed, self._printed)
        if self.is_alive:
            new = new[: new.rfind(b"\n") + 1]
        self._printed += len(new)
        return new.decode(errors="replace")

    def _message(self, name: str) -> Any:
        with self._lock:
            content = self._last_messages[name] if self._last_messages else self._mailbox.read(name)
        return content and pickle.loads(content)

    def _signal(self, number: int) -> None:
        with self._lock:
            if self._process.returncode is None:
                os.kill(self._process.pid, number)

    def _clean_up_after_end(self) -> None:
        _wait_without_reaping(self._process.pid)
        with self._lock:
            # Until it is reaped, no other process can get its id. A child that was killed has left its Ray behind.
            with suppress(ProcessLookupError, PermissionError):  # the second is macOS's, if only zombies are left
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._last_messages = {name: self._mailbox.read(name) for name in ("run", "status", "reply")}
        self._mailbox.delete()
        self._ended.set()

    def _end_with_program(self) -> None:
        """Stop the process as the end of its machine would, and print an error that nobody has asked for."""
        if os.getpid() != self._parent or self.is_reported:
            return
        try:
            if self.is_alive and self.address:
                print(f"the program ends, so {self.address} stops at its last commit", file=sys.stderr)
            self._signal(signal.SIGTERM)
            self.join(STOP_TIMEOUT)
        finally:
            self._signal(signal.SIGKILL)
            self.join()
        if isinstance(reply := self._message("reply"), ZorayError):
            print(f"error: {as_of_call(reply)}", file=sys.stderr)


def _wait_without_reaping(pid: int) -> None:
    """Wait until a child has ended, and leave it a zombie."""
    with suppress(ChildProcessError, psutil.NoSuchProcess):  # the program ignores SIGCHLD
        if hasattr(os, "waitid"):  # macOS has it from Python 3.13 on
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            return
        process = psutil.Process(pid)
        while process.status() != psutil.STATUS_ZOMBIE:
            time.sleep(POLL_SECONDS)


def _not_written(error: OSError, folder: Path) -> ResourceError:
    what = f"The inputs of the call cannot be written: {error.strerror or error}."
    advice = "make room there, or set ZORAY_CACHE to another folder"
    return ResourceError(what, where=str(error.filename or folder), advice=advice)


def as_of_call(error: ZorayError) -> ZorayError:
    """Return the error of a command with the words of a call."""

    def reworded(text: str | None) -> str | None:
        return text and _WORD.sub(lambda match: _WORDS[match[1]], text)

    advice = error.advice if "`zoray " in (error.advice or "") else reworded(error.advice)
    what = error.what.replace("(the command line, ", "(")  # in a list of several errors
    return type(error)(what, where=reworded(error.where), advice=advice)


def _environment() -> Mapping[str, str]:
    """Return the child's environment, with which it joins the program's Ray if there is one."""
    environment = {name: value for name, value in os.environ.items() if name not in _FORCING_COLORS}
    environment |= {"PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8:backslashreplace"}
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return environment
    if "ray.util.client" in sys.modules and ray.util.client.ray.is_connected():
        what = "This program is connected through Ray Client, and a run's supervisor must be on the cluster."
        raise ResourceError(what, where="ray.init", advice="run the program with `ray job submit`")
    context = ray.get_runtime_context()
    job = json.loads(environment.get(JOB_CONFIG, "{}")) | {"runtime_env": dict(context.runtime_env)}
    return environment | {"RAY_ADDRESS": context.gcs_address, JOB_CONFIG: json.dumps(job)}
