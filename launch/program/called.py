"""The child process of `zoray.train` and `zoray.Run`: it calls the function of a command for a program."""

from __future__ import annotations

import os
import pickle
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from launch.program.child import STOP_TIMEOUT, Mailbox
from launch.program.kept import Call, Reply, pause
from launch.runtime.signals import STOPPED
from launch.terminal.display import Display
from launch.training import train as runner
from zoray.errors import ConfigError, RunError, ZorayError, reason
from zoray.run.folder import RunFolder, storage_error
from zoray.run_file.uploads import INPUTS, within_upload
from zoray.schema import RunConfig
from zoray.system.files import is_uri
from zoray.user_code.functions import with_models

if TYPE_CHECKING:
    from actors.metrics.status import RunStatus

_WATCH_INTERVAL = 0.5


def main(path: str, parent: str) -> None:
    """Make the call that is in a mailbox, and reply with its result or its error."""
    mailbox = Mailbox(Path(path))
    _start_watchdog(int(parent), mailbox)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # the program may ignore it
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    function, arguments = pickle.loads(mailbox.read("call") or b"")
    is_stopped = False
    try:
        reply = _result_or_error(_FUNCTIONS[function], mailbox, **arguments)
    except (KeyboardInterrupt, runner.Stopped):
        is_stopped = True
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # Ray is still to be shut down
    if not is_stopped:
        mailbox.put("reply", reply)
    sys.exit(STOPPED if is_stopped else 0)


def _result_or_error(function: Callable[..., object], /, *arguments: object, **named: object) -> object:
    try:
        return function(*arguments, **named)
    except runner.Stopped:
        raise
    except ZorayError as error:
        if os.environ.get("ZORAY_DEBUG"):
            traceback.print_exc()
        return error
    except Exception as error:
        traceback.print_exc()
        what = f"Zoray has failed: {type(error).__name__}: {reason(error)}."
        return RunError(what, advice="the output has the traceback; unless it ends in code of yours, report this")


def _start_watchdog(parent: int, mailbox: Mailbox) -> None:
    """Fork a process that stops this one when the program is gone, and then kills what is left of its group.

    A thread would not do: Ray's start can hang while it holds the GIL. A program that lives kills the group itself.
    """
    child = os.getpid()
    if os.fork():
        return
    try:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)
        with suppress(psutil.NoSuchProcess):
            program = psutil.Process(parent)
            while program.is_running() and program.status() != psutil.STATUS_ZOMBIE:
                time.sleep(_WATCH_INTERVAL)
        deadline = time.monotonic() + STOP_TIMEOUT
        if os.getppid() == child:
            os.kill(child, signal.SIGTERM)
        while os.getppid() == child and time.monotonic() < deadline:
            time.sleep(_WATCH_INTERVAL)
        mailbox.delete()
    finally:
        os.killpg(child, signal.SIGKILL)


@dataclass(frozen=True)
class _Program(runner.Host):
    """A program as the host of a run.

    Attributes:
        code: The key of each function and class that it has given as an object, by its `module:name`.
        draws_progress: Whether it shows the run's status itself.
    """

    mailbox: Mailbox
    code: Mapping[str, str]
    draws_progress: bool

    def with_inputs(self, config: RunConfig, folder: RunFolder) -> RunConfig:
        """Move the rows and the code of the call into the run's folder. A bucket gets them as it gets any file."""
        for name, key in self.code.items():
            if name not in config.functions:
                raise ConfigError(f"{key} takes no function or class.", where=key, advice="See docs/configuration.md.")
        if within_upload(folder.address) is not None:
            print("warning: the run is in the job's working directory, which Ray deletes; give another output_dir")
        if is_uri(folder.address):
            return config

        def moved(path: Any) -> Any:
            if isinstance(path, list):
                return [moved(element) for element in path]
            if path is None or Path(path).parent != self.mailbox.inputs:
                return path
            target = folder.path / INPUTS / Path(path).name
            if not target.exists():  # its name follows from its content
                target.parent.mkdir(exist_ok=True)
                Path(shutil.move(path, target.with_name(f".{self.mailbox.path.name}"))).replace(target)
            return str(target)

        try:
            paths = {key: moved(getattr(config.task, key)) for key in ("train", "eval", "functions_dir")}
            paths |= with_models(config.task, moved)
            _sync(folder.path / INPUTS)
        except OSError as error:
            raise storage_error(error, folder.path) from error
        return config.model_copy(update={"task": config.task.model_copy(update=paths)})

    def announce(self, folder: RunFolder) -> None:
        self.mailbox.put("run", folder.address)

    def display(self, folder: RunFolder) -> Display:
        return _Reporting(folder, self)


def _sync(folder: Path) -> None:
    """Make files durable: after a crash, a ledger is of no use without them."""
    for path in (*folder.rglob("*"), folder) if folder.exists() else ():
        file = os.open(path, os.O_RDONLY)
        try:
            os.fsync(file)
        finally:
            os.close(file)


class _Reporting(Display):
    """Sends each status to the program."""

    def __init__(self, folder: RunFolder, program: _Program) -> None:
        super().__init__(folder)
        self._program = program

    def show(self, status: RunStatus) -> None:
        with suppress(OSError):  # a cache that is full or deleted must not end the run
            self._program.mailbox.put("status", status)
        if self._program.draws_progress:
            self.show_warnings()
        else:
            super().show(status)


def _train(mailbox: Mailbox, file: str | None, overrides: list[str], **program: Any) -> None:
    runner.train(file, overrides, _Program(mailbox, **program))


def _resume(mailbox: Mailbox, run: str, overrides: list[str], break_lock: bool, repair: bool, **program: Any) -> None:
    runner.resume(run, overrides, break_lock=break_lock, repair=repair, host=_Program(mailbox, **program))


def _keep_loaded(mailbox: Mailbox) -> None:
    """Answer the calls of `launch.program.kept`, until the program ends this process."""
    from launch.program.loaded import Loaded

    loaded = Loaded()
    while True:
        idle_since = time.monotonic()
        while (content := mailbox.take("question")) is None:
            pause(idle_since)
        call: Call = pickle.loads(content)
        os.chdir(call.folder)
        value = _result_or_error(getattr(loaded, call.method), **call.arguments)
        mailbox.put("answer", Reply(value, loaded.is_spent, loaded.leaves_room))


def _export(mailbox: Mailbox, run: str, overrides: list[str], **options: Any) -> None:
    from launch.results.export import export

    export(run, output_dir="runs", overrides=overrides, **options)


def _export_to_load(mailbox: Mailbox, run: str, overrides: list[str], to: str, step: int | None) -> object:
    from launch.serving.in_program import export_to_load

    with redirect_stdout(StringIO()):  # it names a temporary folder
        return export_to_load(run, to, step, overrides)


_FUNCTIONS: dict[str, Any] = {
    "train": _train,
    "resume": _resume,
    "keep_loaded": _keep_loaded,
    "export": _export,
    "export_to_load": _export_to_load,
}
