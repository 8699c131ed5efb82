"""The calls that a program makes in a child process, and the jobs that it has started."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from actors.metrics.status import RunStatus
from launch.program.records import full_status
from launch.stored.code import stored_keys
from launch.stored.summary import follow
from zoray.errors import ConfigError, RunError, ZorayError
from zoray.run.folder import RunFolder

if TYPE_CHECKING:
    # These are imported late: every command that looks at a run imports this module.
    from launch.program.child import Child
    from launch.program.kept import KeptChild
    from launch.program.screen import Screen

_WATCH_INTERVAL = 0.5

_jobs: dict[str, Child] = {}
"""The latest job that this program has started for each run, by the run's address."""


def job_of(folder: RunFolder) -> Child | None:
    """Return the process that works on a run for this program, or the last one that did."""
    return _jobs.get(folder.address)


def train(file: object, keys: Mapping[str, Any], until_end: bool) -> str:
    """Start a new run, and return its address."""
    from zoray.run_file.yaml12 import read_document

    if not (file is None or isinstance(file, str | os.PathLike)):
        what = f"The first argument is the path of a run file, and not of type {type(file).__name__}."
        raise ConfigError(what, where="zoray.train", advice="Give keys by name: zoray.train(**keys).")
    path = None if file is None else Path(file)
    base = read_document(path).data if path else {}
    job = _start_job("train", keys, base, path and path.resolve().parent, until_end, file=path and str(path))
    if job.address is None:
        raise RunError("The run was stopped before it had begun.")
    return job.address


def resume(folder: RunFolder, keys: Mapping[str, Any], until_end: bool, **flags: bool) -> None:
    """Continue a run."""
    _start_job("resume", keys, _keys_of(folder), None, until_end, run=folder.address, **flags)


def wait(folder: RunFolder) -> bool:
    """Show this program's job for a run until it ends, and raise its error. Return False if there is none."""
    job = _jobs.get(folder.address)
    if job is None or (job.is_reported and folder.store.exists()):  # another program may have resumed the run since
        return False
    _follow(job, until_end=True)
    return True


def watch(folder: RunFolder, status: Callable[[], RunStatus]) -> None:
    """Show a run of another program until it ends."""
    from launch.program.screen import open_screen

    with open_screen() as screen:
        follow(folder, status, screen.show)
        screen.show(full_status(folder))


def wait_for_coordinator(folder: RunFolder) -> None:
    """Wait while this program's job for a run cannot take requests yet."""
    job = _jobs.get(folder.address)
    while job and job.is_alive and getattr(job.status, "state", "starting") == "starting":
        job.join(_WATCH_INTERVAL)


def stop(folder: RunFolder) -> bool:
    """Stop this program's job for a run, and wait for its end. Return False if none is at work."""
    job = _jobs.get(folder.address)
    if job is None or not job.is_alive:
        return False
    job.interrupt()
    job.join()
    return True


def last_status(folder: RunFolder) -> RunStatus | None:
    """Return the status of a run without a coordinator, if its folder does not tell it.

    Raises:
        ZorayError: This program's job has failed before the first step, and has deleted the run.
    """
    job = _jobs.get(folder.address)
    if job is None:
        return None
    if job.is_alive and job.status is None:
        status = full_status(folder)
        return replace(status, state="starting", text=None, progress=replace(status.progress, activity="starting"))
    if not folder.store.exists():
        _keys_of(folder)
    return None


def call(function: str, folder: RunFolder, keys: Mapping[str, Any], **arguments: object) -> Any:
    """Return the result of a function of `called.py` for a stored run, and print what it prints."""
    from launch.program.arguments import as_arguments
    from launch.program.child import Child, Mailbox
    from launch.program.screen import Screen

    base = _keys_of(folder)
    with Mailbox.new() as mailbox:
        with mailbox.writing():
            overrides = as_arguments(keys, base, None, mailbox.inputs).overrides
        child = Child(mailbox, function, run=folder.address, overrides=overrides, **arguments)
    child.follow(Screen())
    return child.result(may_stop=False)


def with_model(kept: KeptChild, method: str, folder: RunFolder, keys: Mapping[str, Any], **arguments: object) -> Any:
    """Return the result of a method of `loaded.py` for a stored run, and print what it prints."""
    return kept.call(method, keys, _keys_of(folder), run=folder.address, **arguments)


def predict(kept: KeptChild, folder: RunFolder, rows: object, keys: Mapping[str, Any], **options: object) -> Any:
    """Return the rows of a list, a path or a data set, with their predictions."""
    from launch.program.child import Mailbox
    from launch.program.rows import plain, write_rows

    with Mailbox.new() as place:
        if isinstance(rows, list | tuple):
            rows = plain(rows)
        elif isinstance(rows, str | os.PathLike):
            rows = os.fspath(rows)
        else:
            with place.writing():
                place.inputs.mkdir()
                rows = str(write_rows(rows, place.inputs, "rows"))
        predicted = with_model(kept, "predict", folder, keys, rows=rows, **options)
    place.delete()
    return predicted


@contextmanager
def exported(folder: RunFolder, keys: Mapping[str, Any], step: int | None) -> Iterator[Any]:
    """Yield a temporary export of a run, as a `launch.serving.in_program.Exported`."""
    from launch.program.child import Mailbox

    with Mailbox.new() as place:
        yield call("export_to_load", folder, keys, to=str(place.path / "export"), step=step)
    place.delete()


def _keys_of(folder: RunFolder) -> dict[str, Any]:
    """Return the unchecked keys of a run. If it is gone, raise the reason."""
    if not folder.store.exists():
        if job := _jobs.get(folder.address):
            job.join()
            job.result()
        what = f"{folder.name} is gone: it has ended before its first step, or was deleted."
        raise RunError(what, where=folder.address, advice="start it anew with zoray.train")
    return stored_keys(folder)


def _start_job(
    function: str,
    keys: Mapping[str, Any],
    base: Mapping[str, Any],
    beside: Path | None,
    until_end: bool,
    **arguments: object,
) -> Child:
    from launch.program.arguments import as_arguments
    from launch.program.child import Child, Mailbox
    from launch.program.kept import KeptChild
    from launch.program.screen import draws_progress

    KeptChild.close_idle()  # the replicas may need their memory
    with Mailbox.new() as mailbox:
        with mailbox.writing():
            overrides, code = as_arguments(keys, base, beside, mailbox.inputs)
        job = Child(mailbox, function, overrides=overrides, code=code, draws_progress=draws_progress(), **arguments)
    _follow(job, until_end)
    return job


def _follow(job: Child, until_end: bool) -> None:
    """Show a job until its run has begun, or until it ends. Raise its error if it has ended."""
    from launch.program.screen import open_screen

    with open_screen() as screen:
        try:
            job.follow(screen, until_begun=True)
            if job.address:
                _jobs[job.address] = job
            if until_end:
                job.follow(screen)
        except KeyboardInterrupt:
            folder = RunFolder(job.address) if job.address else None
            if folder and folder.store.has_ledger():
                screen.print(f"continue with zoray.open({folder.reference!r}).resume()\n")
            raise
        finally:
            _show_end(job, screen)
    if not job.is_alive:
        job.result()


def _show_end(job: Child, screen: Screen) -> None:
    if job.address and job.status and not job.is_alive:
        with suppress(ZorayError):  # the job's own error says more
            if (folder := RunFolder(job.address)).store.has_ledger():
                screen.show(full_status(folder))
