"""`zoray list`, `status`, `watch`, `scale` and `stop`: look at a run from another process, or change it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from rich.table import Table

from actors.reporting.status import Progress, with_batch_of
from launch._status import show_starting, show_status
from launch.control import Run
from launch.runtime._scheduled import how_to_continue, job_of
from launch.summary import Summary, in_progress, stored_position, summarize, to_json
from launch.terminal._best_step import better_than_last
from launch.terminal.console import plain_console
from launch.terminal.display import Display
from launch.terminal.outcome import outcome
from launch.terminal.view import batch_facts
from launch.watching._start_error import explaining_absence, read_start_error
from zoray._core.runs import RunFolder
from zoray.errors import ResourceError, RunError

_POLL_SECONDS = 0.5


def listing(as_json: bool, output_dir: str) -> None:
    """Show all runs of a folder."""
    runs = [summarize(folder) for folder in RunFolder.all(output_dir)]
    if as_json:
        print(to_json(runs))
        return
    if not runs:
        plain_console().print(f"no runs in {output_dir}: start one with `zoray train CONFIG`")
        return
    table = Table("run", "state", "step", "loss", "held-out", "", box=None, pad_edge=False)
    for run in runs:
        loss = "-" if run.loss is None else run.metric.text(run.loss).removeprefix("loss ")
        reason = "" if run.state in ("done", "stopped") else run.text
        held_out = "-" if run.held_out_loss is None else run.metric.text(run.held_out_loss)
        if (run.held_out_accuracy or 0) > 0:
            held_out = f"{run.held_out_accuracy:.1%} right"
        if run.held_out_step not in (None, run.step):
            held_out += f" at step {run.held_out_step}"
        table.add_row(run.name, run.state, stored_position(run.step, run.done, run.max_steps), loss, held_out, reason)
    plain_console().print(table)


def show(run: str, as_json: bool, output_dir: str) -> None:
    """Show where a run is and what its replicas do, or what came of it.

    Raises:
        RunError: There is no such run, or it has failed to start.
        ResourceError: Its coordinator does not reply.
    """
    with explaining_absence(run, output_dir):
        control = Run(run, output_dir)
    if not in_progress(control.folder):
        summary = summarize(control.folder)
        if as_json:
            print(to_json(summary))
        else:
            show_summary(summary, folder=control.folder)
    elif "metrics_url" in control.folder.read_state():
        show_status(control.status(), as_json)
    else:
        show_starting(control.folder.name, as_json)
    if not as_json and (error := read_start_error(control.folder)):
        plain_console().print(error)


def show_summary(summary: Summary, end: str | None = None, folder: RunFolder | None = None) -> None:
    """Say what came of a run that is not in progress, and how it can go on.

    Args:
        end: How it ended, if more is known than what the run's folder tells.
        folder: The run's folder, if it is open already.
    """
    folder = folder or RunFolder(summary.path)
    console = plain_console()
    if summary.state != "damaged":
        for text in outcome(folder, summary.step or 0, summary.metric):
            console.print(text)
        for label, text in batch_facts(with_batch_of(Progress(0, 0), folder.last("steps") or {})):
            console.print(f"{label}: {text}")
    if summary.epsilon is not None:
        console.print(f"privacy: epsilon {summary.epsilon:g} is spent")
    if summary.goodput is not None:
        console.print(f"goodput: {summary.goodput:.1%} of the replicas' time went into committed passes")
    console.print(end or f"{summary.name}: {summary.text}{_what_is_left(summary)}")
    for command in next_commands(summary, folder):
        console.print(f"  {command}")


def _what_is_left(summary: Summary) -> str:
    """Return the end of a sentence about a run. Once its batch has changed, the number of its steps is not known."""
    length = summary.max_steps or 0
    left = length - ((summary.step or 0) if summary.done is None else summary.done)
    if left <= 0:
        return ""
    if summary.done is None:
        return f"; {left} steps are left"
    return f"; {math.ceil(100 * left / length)}% of the run is left"


def next_commands(summary: Summary, folder: RunFolder | None = None) -> list[str]:
    """Return what can be done with a run that is not in progress."""
    if summary.state == "damaged":
        return []
    folder = folder or RunFolder(summary.path)
    name = summary.reference
    commands = []
    if summary.state != "done":
        if job := job_of(folder):
            commands.append(f"{job.delete_command}  # once it has ended; then apply its objects again")
        else:
            commands.append(f"zoray resume {name}")
    if summary.step:
        best = better_than_last(folder, summary.step)
        step = "" if best is None else f" --step {best}"
        commands.append(f"zoray export {name}{step} --to DIR" + (" --adapter" if summary.adapter_only else ""))
    return commands


def watch(run: str, output_dir: str) -> None:
    """Show a run until it ends.

    Raises:
        RunError: There is no such run, or its job was killed.
    """
    control = Run(run, output_dir)
    try:
        with Display(control.folder) as display:
            show_until_end(control, display)
    except KeyboardInterrupt:
        name = control.folder.reference
        plain_console().print(f"{name} goes on; `zoray stop {name}` ends it")
        return
    summary = summarize(control.folder)
    if summary.state == "lost":
        advice = f"nothing that was committed is lost: {how_to_continue(control.folder)}"
        raise RunError(f"{summary.name} is lost: {summary.text}.", where=summary.path, advice=advice)
    show_summary(summary)


def show_until_end(run: Run, display: Display, signals: Sequence[Callable[[], object]] = ()) -> None:
    """Show a run while a coordinator works on it. Each new element of `signals` is called once."""
    handled = 0
    while in_progress(run.folder):
        if len(signals) > handled:
            signals[handled]()
            handled += 1
        with suppress(ResourceError, RunError):  # it is busy, or has just ended
            display.show(run.status())
        time.sleep(_POLL_SECONDS)


def scale(run: str, replicas: int, output_dir: str, memory: str | None = None, grow: bool | None = None) -> None:
    """Change how many replicas a run should have, the memory of new ones, and whether the batch follows them.

    Raises:
        RunError, ResourceError, ConfigError: As in `launch.control.Run.scale`.
    """
    from launch.watching._scale import report_scaling, requested

    control = Run(run, output_dir)
    before = control.scale(replicas, memory, grow)
    report_scaling(control.folder, requested(control.folder, memory, grow), before, replicas)


def stop(run: str, output_dir: str) -> None:
    """End a run at its next step boundary.

    Raises:
        RunError, ResourceError: As in `launch.control.Run.stop`.
    """
    control = Run(run, output_dir)
    control.stop()
    begun = control.folder.store.has_ledger()
    later = f"at its last committed step; {how_to_continue(control.folder)}" if begun else "before its first step"
    plain_console().print(f"{control.folder.reference} stops {later}")
