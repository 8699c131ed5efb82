"""The commands that work on a cluster from another machine: `zoray logs`, and others with `--address`."""

from __future__ import annotations

import json
import re
import shlex
import sys

from actors._internal.reporting.status import position
from launch._internal.jobs.job_client import ENDED, Job, JobServer
from launch._internal.terminal.view import show_starting, show_status
from zoray.errors import ResourceError

_JOB_STATES = {"starting": "running", "done": "succeeded", "numerics": "failed", "storage": "failed"}
"""The state of Ray's job for each state of a run that is named differently."""

_COMMAND = re.compile(r"`(zoray (\w+) [^`]+)`|^  (zoray (\w+) .+)$", re.MULTILINE)
"""A command that a message advises: in backticks, or indented on a line of its own."""

_WITH_ADDRESS = ("resume", "stop", "scale", "status", "watch", "logs")
_ON_THE_HEAD = ("export", "eval", "verify", "compact", "migrate", "log")


def logs(run: str, address: str | None, follow: bool = False) -> None:
    """Print what a run has printed, and with `follow` what it prints until it ends.

    Raises:
        SystemExit: With `follow`, the run has failed, or Ctrl-C was pressed.
    """
    server = JobServer(address)
    job = server.run(run)["submission_id"]
    outputs = [server.output(other["submission_id"]) for name, other in server.history() if name == run]
    if any("resumed at step" in line or "continuing with step" in line for line in outputs[0]):
        print(f"note: {run} began outside of this head's jobs; log.txt in its folder has it all", file=sys.stderr)
    for lines in outputs[:-1] if follow else outputs:
        print(_for_remote_user("\n".join(lines), server.address))
    if follow:
        print_output(server, job, run, follow=True)


def run_on_head(address: str, command: str, run: str, *words: str, output_dir: str = "runs") -> None:
    """Run `zoray COMMAND RUN WORDS` on the cluster's head, and print its output.

    Raises:
        SystemExit: The command has failed. This has its exit status.
    """
    server = JobServer(address)
    as_json = "--json" in words
    if command == "status" and output_dir == "runs" and _show_without_a_job(server, run, as_json):
        return
    output, status = server.run_command(command, server.folder(run, output_dir), *words)
    print(output if as_json else _for_remote_user(output, server.address), file=sys.stderr if status else sys.stdout)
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
        state = "stopped" if job["driver_exit_code"] == 130 else job["status"].lower()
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
    try:
        for line in server.follow(job):
            print(_for_remote_user(line, server.address), flush=True)
            if line.startswith("error: "):
                follow = True
            elif not follow and not line.startswith(("warning: ", "note: ")):
                print(f"  zoray logs {run} --follow --address {server.address}")
                return
    except KeyboardInterrupt:
        print(f"\nthe run {run} goes on; `zoray stop {run} --address {server.address}` ends it")
        raise SystemExit(130) from None
    ended = server.job(job)
    if ended["status"] != "SUCCEEDED":
        if ended["driver_exit_code"] is None:
            print(ended["message"], file=sys.stderr)
        raise SystemExit(ended["driver_exit_code"] or 1)


def _for_remote_user(output: str, address: str) -> str:
    """Add `--address` to the commands in a head's output, or say that they must run on the head."""

    def adapted(match: re.Match[str]) -> str:
        command = match[1] or match[3]
        verb = match[2] or match[4]
        if verb in _WITH_ADDRESS and "--address" not in command:
            return match[0].replace(command, f"{command} --address {shlex.quote(address)}")
        if verb in _ON_THE_HEAD and "://" not in command:
            return match[0] + (" on the head" if match[1] else "  # on the head")
        return match[0]

    return _COMMAND.sub(adapted, output)
