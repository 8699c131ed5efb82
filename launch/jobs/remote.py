"""The commands that work on a cluster from another machine: `zoray logs`, and others with `--address`."""

from __future__ import annotations

import json
import shlex
import sys
import time
from contextlib import nullcontext, suppress
from itertools import dropwhile
from pathlib import PurePath
from typing import Any

from rich.table import Table

from actors.metrics.status import position
from actors.storage.run_log import LogLine
from launch.jobs import environment, published
from launch.jobs.advice import for_remote_user
from launch.jobs.job_client import ENDED, Job, JobServer, entrypoint
from launch.jobs.stopping import stop_job
from launch.runtime.signals import STOPPED
from launch.terminal.console import plain_console
from launch.terminal.display import Display
from launch.terminal.view import show_starting, show_status
from zoray.errors import ResourceError, RunError

_JOB_STATES = {"starting": "running", "done": "succeeded", "numerics": "failed", "storage": "failed"}
"""The state of Ray's job for each state of a run that is named differently."""

_SHOWN = ("date", "model", "held_out")
_FROM_FOLDER = (*_SHOWN, "held_out_step", "held_out_loss", "held_out_accuracy", "held_out_metrics")
"""The fields of a listed run that only its folder tells."""

_LAST_LINES = 40


def logs(run: str, address: str | None, follow: bool = False, output_dir: str = "runs") -> None:
    """Print what a run has printed, and with `follow` what it prints until it ends.

    Ray's logs end with their head. If the run began before this head's jobs, its own log.txt comes first.

    Raises:
        SystemExit: There is no such run; or with `follow`, it has failed, or Ctrl-C was pressed.
    """
    server = JobServer(address)
    name = PurePath(run).name
    jobs = [job for of_run, job in server.history() if of_run == name]
    if not jobs:
        _print_stored_log(server, run, output_dir)
        if follow:
            print(f"note: this head has no job of {name} to follow", file=sys.stderr)
        return
    outputs = [server.output(job["submission_id"]) for job in jobs]
    is_older = _began_before(jobs[0], outputs[0])
    if is_older:
        with suppress(SystemExit):  # the head has said why, and the jobs' output is still of use
            _print_stored_log(server, run, output_dir)
    for number, (job, lines) in enumerate(zip(jobs, outputs, strict=True), 1):
        if len(jobs) > 1 or is_older:
            print(f"--- job {number} of {len(jobs)}: {job['submission_id']}, {_state(job)} ---", file=sys.stderr)
        if not follow or number < len(jobs):
            print(for_remote_user("\n".join(lines), server.address, job), flush=True)
    if follow:
        print_output(server, jobs[-1]["submission_id"], name, follow=True)


def _began_before(job: Job, output: list[str]) -> bool:
    """Return whether a job has found its run's folder there already."""
    if job.get("entrypoint", "").startswith((entrypoint("resume"), entrypoint("job", "resume"))):
        return True
    name_was_taken = _was_refused(job) and job["driver_exit_code"] == RunError.exit_code
    return name_was_taken or any("resumed at step" in line or "continuing with step" in line for line in output)


def _was_refused(job: Job) -> bool:
    """Return whether a job has failed before it connected to Ray, and so has left its run as it was."""
    return _state(job) == "failed" and not job.get("job_id")


def _print_stored_log(server: JobServer, run: str, output_dir: str) -> None:
    from launch.jobs import replies

    folder = server.folder(run, output_dir)
    print(f"--- log.txt of {folder} ---", file=sys.stderr)
    replies.fetch(server, ["pod", "log", folder, output_dir], environment.of_run(server, run))
    sys.stdout.flush()


def watch(run: str, address: str, output_dir: str = "runs") -> None:
    """Show a run until it ends: on a terminal as `zoray watch` does on the head, and elsewhere as its job prints it.

    Raises:
        SystemExit: The run has failed.
    """
    server = JobServer(address)
    job = server.runs().get(PurePath(run).name)
    if job is not None and _was_refused(job):
        folder = server.folder(run, output_dir)
        output, status = server.run_command("status", folder, runtime_env=environment.of_run(server, run))
        if not status:
            note = f"note: the last job of {run} was refused: `zoray logs {shlex.quote(run)}` says why"
            print(for_remote_user(note, server.address), file=sys.stderr)
            print(for_remote_user(output, server.address))
            return
    if job is not None and not plain_console().is_terminal:
        logs(run, address, follow=True, output_dir=output_dir)
        return
    if job is not None:
        try:
            job = _draw_until_end(server, job)
        except KeyboardInterrupt:
            print(for_remote_user(f"{run} goes on; `zoray stop {run}` ends it", server.address))
            return
        if _state(job) == "failed":
            error = dropwhile(lambda line: not line.startswith("error: "), server.output(job["submission_id"]))
            print(for_remote_user("\n".join(error) or job["message"], server.address, job), file=sys.stderr)
            raise SystemExit(job["driver_exit_code"] or 1)
    run_on_head(address, "status", run, output_dir=output_dir)


def _draw_until_end(server: JobServer, job: Job) -> Job:
    """Draw what a job publishes. Return its last description."""
    shown = -1

    def new_lines() -> list[LogLine]:
        nonlocal shown
        numbered = log_entries_after(server, job, shown)
        shown = numbered[-1][0] if numbered else shown
        return [LogLine(*line) for _, line in numbered]

    with Display(new_lines) as display:
        while job["status"] not in ENDED:
            if status := server.run_status(job):
                display.show(status)
            else:
                display.say(_latest_activity(server, job))
            time.sleep(1.0)
            job = server.job(job["submission_id"])
    return job


def log_entries_after(server: JobServer, job: Job, shown: int) -> list[Any]:
    """Return the published lines of a run's log whose numbers are above `shown`, each with its number."""
    entries = []
    for lines in (2, 16, -1):
        tail = server.published(job, published.LOG, lines) or b"[]"
        entries = json.loads(b"[" + tail[1:])  # it begins with the bracket, or with a comma
        if tail.startswith(b"[") or entries[0][0] <= shown + 1:
            break
    return [entry for entry in entries if entry[0] > shown]


def _state(job: Job) -> str:
    return "stopped" if job["driver_exit_code"] == STOPPED else str(job["status"]).lower()


def run_on_head(address: str, command: str, run: str, *words: str, output_dir: str = "runs") -> None:
    """Run `zoray COMMAND RUN WORDS` on the cluster's head, and print its output.

    Raises:
        SystemExit: The command has failed. This has its exit status.
    """
    server = JobServer(address)
    as_json = "--json" in words
    if command == "status" and output_dir == "runs" and _show_without_a_job(server, run, as_json):
        return
    if command == "stop" and _stop_without_a_job(server, server.folder(run, output_dir)):
        return
    console = plain_console(stderr=True)
    with console.status("asking the head") if console.is_terminal else nullcontext():
        folder = server.folder(run, output_dir)
        output, status = server.run_command(command, folder, *words, runtime_env=environment.of_run(server, run))
    if not as_json:
        output = for_remote_user(output, server.address, server.runs().get(PurePath(run).name))
    print(output, file=sys.stderr if status else sys.stdout)
    if status:
        raise SystemExit(status)


def _stop_without_a_job(server: JobServer, folder: str) -> bool:
    """Stop the run in a folder by stopping its own job if that is possible, and return whether it is."""
    live = [job for job in server.jobs_in(folder) if job["status"] not in ENDED]
    if not live or not stop_job(server, live[0]):
        return False
    name = PurePath(folder).name
    text = f"{name} stops at its last committed step; if it has one, `zoray resume {shlex.quote(name)}` continues it"
    print(for_remote_user(text, server.address, live[0]))
    return True


def _show_without_a_job(server: JobServer, run: str, as_json: bool) -> bool:
    """Show the status of a run in progress if the dashboard has it, and return whether it does."""
    job = server.runs().get(run)
    if job is None or job["status"] in ENDED:
        return False
    if not job.get("job_id"):  # it has not connected to Ray, and may have no folder yet
        show_starting(run, as_json)
        return True
    status = server.run_status(job)
    if status is None or status.text is not None:
        return False
    show_status(status, as_json)
    return True


def listing(address: str, as_json: bool = False, output_dir: str = "runs") -> None:
    """Print the runs of a cluster: those that were submitted to its head, and the others in `output_dir` there."""
    server = JobServer(address)
    rows = _stored_runs(server, output_dir)
    for name, job in server.runs().items():
        state = _state(job)
        folder_knows_best = state in ("stopped", "succeeded") or _was_refused(job)
        if name not in rows or not folder_knows_best:
            stored = rows.get(name, dict.fromkeys(_FROM_FOLDER))
            rows[name] = stored | {"name": name, "state": state, "text": _latest_activity(server, job)}
    if as_json:
        print(json.dumps(list(rows.values())))
        return
    if not rows:
        print(f"no runs in {output_dir} on the head: start one with `zoray submit CONFIG`")
        return
    if not plain_console().is_terminal:  # programs read one line for each run, which begins with these three fields
        for row in rows.values():
            print("{name:<24} {state:<9} {text}".format(**row), *(row[key] for key in _SHOWN if row[key]), sep="  ")
        return
    table = Table(box=None, pad_edge=False)
    for heading in ("run", "state", "date", "model", "held-out", ""):
        table.add_column(heading, overflow="fold", no_wrap=heading in ("run", "state"))
    for row in rows.values():
        table.add_row(row["name"], row["state"], *(row[key] or "-" for key in _SHOWN), row["text"])
    plain_console().print(table)


def _latest_activity(server: JobServer, job: Job) -> str:
    """Return what a job's run is doing, or else its last line of progress or error."""
    status = server.run_status(job)
    if status is not None and status.progress.activity != "training":
        progress = status.progress
        return f"step {position(progress.step, progress.done, progress.max_steps)}  {progress.activity}"
    output = server.tail(job, _LAST_LINES)
    lines = [line for line in output if line.startswith(("step ", "error: ", "stopped "))] or output
    if lines:
        return lines[-1]
    return str(job["message"]).partition("\n")[0] if job["status"] in ENDED else "starting"


def _stored_runs(server: JobServer, output_dir: str) -> dict[str, dict[str, Any]]:
    """Return the runs in a folder on the head. Ray's list of jobs ends with its head, but a shared volume stays."""
    output, status = server.run_command("list", "--json", f"--output-dir={output_dir}")
    if status:
        raise ResourceError(f"The head cannot list its runs: {output.removeprefix('error: ')}", where=server.address)
    rows = {}
    # Libraries may print warnings before and after the line of JSON.
    for run in json.loads(next(line for line in output.splitlines() if line.startswith(("[{", "[]")))):
        steps = f"step {position(run['step'] or 0, run.get('done'), run['max_steps'] or 0)}"
        text = f"{steps}  {run['text']}" if run["text"] else steps
        rows[run["name"]] = {"name": run["name"], "state": _JOB_STATES.get(run["state"], run["state"]), "text": text}
        rows[run["name"]] |= {key: run.get(key) for key in _FROM_FOLDER}
    return rows


def print_output(server: JobServer, job: str, run: str, follow: bool) -> None:
    """Print a run's output until the run ends, or without `follow` until it starts."""
    described = server.job(job)
    try:
        for line in server.follow(job):
            print(for_remote_user(line, server.address, described), flush=True)
            if line.startswith("error: "):
                follow = True
            elif not follow and line.startswith(("run ", f"{run} ")):
                print(f"  zoray watch {run} --address {server.address}")
                return
    except KeyboardInterrupt:
        print(f"\nthe run {run} goes on; `zoray stop {run} --address {server.address}` ends it")
        raise SystemExit(130) from None
    ended = server.job(job)
    if ended["status"] == "STOPPED":
        raise SystemExit(STOPPED)
    if ended["status"] != "SUCCEEDED":
        if ended["driver_exit_code"] is None:
            print(ended["message"], file=sys.stderr)
        raise SystemExit(ended["driver_exit_code"] or 1)
