"""The commands that work on a cluster from another machine: `zoray logs`, and others with `--address`."""

from __future__ import annotations

import json
import re
import shlex
import sys
import time
from contextlib import nullcontext
from itertools import dropwhile
from pathlib import PurePath

from actors._internal.reporting.status import position
from actors._internal.storage.run_log import LogLine
from launch._internal.jobs import environment, published
from launch._internal.jobs.job_client import ENDED, Job, JobServer
from launch._internal.terminal.console import plain_console
from launch._internal.terminal.display import Display
from launch._internal.terminal.view import show_starting, show_status
from zoray.errors import ResourceError

_JOB_STATES = {"starting": "running", "done": "succeeded", "numerics": "failed", "storage": "failed"}
"""The state of Ray's job for each state of a run that is named differently."""

_COMMAND = re.compile(r"`(zoray (\w+) [^`]+)`|^  (zoray (\w+) .+)$", re.MULTILINE)
"""A command that a message advises: in backticks, or indented on a line of its own."""

_WITH_ADDRESS = ("resume", "stop", "scale", "status", "watch", "logs")
_READERS = ("export", "eval", "answers", "verify", "compact", "copy", "migrate", "log", "plot")
"""Commands that need no address for a run in a bucket."""

WORKING_DIR_KEY = "zoray_working_dir"
"""Key in a job's metadata for its `--working-dir`, as it was typed."""


def logs(run: str, address: str | None, follow: bool = False) -> None:
    """Print what a run has printed, and with `follow` what it prints until it ends.

    Raises:
        SystemExit: With `follow`, the run has failed, or Ctrl-C was pressed.
    """
    server = JobServer(address)
    run = PurePath(run).name
    latest = server.run(run)
    jobs = [job for name, job in server.history() if name == run]
    outputs = [server.output(job["submission_id"]) for job in jobs]
    if any("resumed at step" in line or "continuing with step" in line for line in outputs[0]):
        print(f"note: {run} began outside of this head's jobs; log.txt in its folder has it all", file=sys.stderr)
    for number, (job, lines) in enumerate(zip(jobs, outputs, strict=True), 1):
        if len(jobs) > 1:
            print(f"--- job {number} of {len(jobs)}: {job['submission_id']}, {_state(job)} ---", file=sys.stderr)
        if not follow or number < len(jobs):
            print(for_remote_user("\n".join(lines), server.address, job), flush=True)
    if follow:
        print_output(server, latest["submission_id"], run, follow=True)


def watch(run: str, address: str, output_dir: str = "runs") -> None:
    """Show a run until it ends: on a terminal as `zoray watch` does on the head, and elsewhere as its job prints it.

    Raises:
        SystemExit: The run has failed.
    """
    if not plain_console().is_terminal:
        logs(run, address, follow=True)
        return
    server = JobServer(address)
    job = server.runs().get(PurePath(run).name)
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
        numbered = [entry for entry in json.loads(server.published(job, published.LOG) or "[]") if entry[0] > shown]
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


def _state(job: Job) -> str:
    return "stopped" if job["driver_exit_code"] == 130 else str(job["status"]).lower()


def run_on_head(address: str, command: str, run: str, *words: str, output_dir: str = "runs") -> None:
    """Run `zoray COMMAND RUN WORDS` on the cluster's head, and print its output.

    Raises:
        SystemExit: The command has failed. This has its exit status.
    """
    server = JobServer(address)
    as_json = "--json" in words
    if command == "status" and output_dir == "runs" and _show_without_a_job(server, run, as_json):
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
        if state not in ("stopped", "succeeded") or name not in rows:  # otherwise its folder knows best
            rows[name] = {"name": name, "state": state, "text": _latest_activity(server, job)}
    if as_json:
        print(json.dumps(list(rows.values())))
        return
    for row in rows.values():
        print("{name:<24} {state:<9} {text}".format(**row))
    if not rows:
        print(f"no runs in {output_dir} on the head: start one with `zoray submit CONFIG`")


def _latest_activity(server: JobServer, job: Job) -> str:
    """Return what a job's run is doing, or else its last line of progress or error."""
    status = server.run_status(job)
    if status is not None and status.progress.activity != "training":
        progress = status.progress
        return f"step {position(progress.step, progress.done, progress.max_steps)}  {progress.activity}"
    output = server.output(job["submission_id"])
    lines = [line for line in output if line.startswith(("step ", "error: ", "stopped "))] or output
    if lines:
        return lines[-1]
    return str(job["message"]).partition("\n")[0] if job["status"] in ENDED else "starting"


def _stored_runs(server: JobServer, output_dir: str) -> dict[str, dict[str, str]]:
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
    if ended["status"] != "SUCCEEDED":
        if ended["driver_exit_code"] is None:
            print(ended["message"], file=sys.stderr)
        raise SystemExit(ended["driver_exit_code"] or 1)


def for_remote_user(output: str, address: str, job: Job | None = None) -> str:
    """Add `--address` to the commands in a head's output, and to `resume` the `--working-dir` of the run's job."""
    working_dir = job and (job.get("metadata") or {}).get(WORKING_DIR_KEY)

    def adapted(match: re.Match[str]) -> str:
        command = (match[1] or match[3]).partition("  # ")[0]
        verb = match[2] or match[4]
        if "--address" in command or not (verb in _WITH_ADDRESS or (verb in _READERS and "://" not in command)):
            return match[0]
        options = ["--working-dir", working_dir] if verb == "resume" and working_dir else []
        return match[0].replace(command, f"{command} {shlex.join([*options, '--address', address])}")

    return _COMMAND.sub(adapted, output)
