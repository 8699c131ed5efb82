"""The job server of a Ray cluster: starts `zoray` commands on the cluster's head and reads what they print."""

from __future__ import annotations

import json
import logging
import os
import re
import shlex
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPException
from ipaddress import ip_address
from pathlib import Path, PurePath
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import Request, proxy_bypass, urlopen

from zoray.errors import ConfigError, ResourceError, RunError

Job = dict[str, Any]
"""Ray's description of a job."""

FOLDER_KEY = "zoray_run"
"""Key in the metadata of a run's job. The value is the run's folder on the cluster."""

ENDED = ("SUCCEEDED", "FAILED", "STOPPED")
_JOB_STATES = {"starting": "running", "done": "succeeded", "numerics": "failed", "storage": "failed"}
"""States of a run for which its job has another word."""

_REQUIRE_ZORAY = (
    "command -v zoray >/dev/null || { echo 'error: The head of the cluster has no command `zoray`.'; "
    "echo '  to do: start Ray in the environment in which Zoray is installed'; exit 7; }; "
)
_LINES_OF_RAY = re.compile(r"^Running entrypoint for job |INFO job_manager\.py:\d+ -- Runtime env is setting up")


class JobServer:
    """Client for Ray's job server. It uses the REST API, because importing Ray's own client takes seconds.

    Args:
        address: of Ray's dashboard, with or without `http://`. Default: $RAY_ADDRESS, or else 127.0.0.1:8265.
    """

    def __init__(self, address: str | None = None) -> None:
        address = address or os.environ.get("RAY_ADDRESS") or "127.0.0.1:8265"
        self.address = (address if "://" in address else f"http://{address}").rstrip("/")
        _go_without_proxy(urlsplit(self.address).hostname or "")
        path = Path(os.environ.get("RAY_AUTH_TOKEN_PATH", "~/.ray/auth_token")).expanduser()
        token = os.environ.get("RAY_AUTH_TOKEN") or (path.read_text().strip() if path.is_file() else "")
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._has_replied = False

    def submit(self, command: str, metadata: dict[str, str], runtime_env: dict[str, Any]) -> str:
        """Start a job that runs a `zoray` command; returns its id."""
        job: dict[str, Any] = {
            "entrypoint": _REQUIRE_ZORAY + command,
            "metadata": metadata,
            "runtime_env": runtime_env,
        }
        if "working_dir" not in runtime_env:
            return str(self._ask("POST", body=job)["submission_id"])
        from ray.job_submission import JobSubmissionClient

        logging.getLogger("ray").setLevel(logging.WARNING)
        self._ask("GET")  # fails at once if there is no server; Ray's client would retry for minutes
        try:
            return str(JobSubmissionClient(self.address, headers=self.headers).submit_job(**job))
        except (RuntimeError, ValueError) as error:
            reason = str(error).splitlines()[0]
            raise ConfigError(f"The folder cannot be uploaded: {reason}", where="--working-dir") from None

    def job(self, job: str) -> Job:
        """Ray's description of a job."""
        return dict(self._ask("GET", job))

    def delete(self, job: str) -> None:
        """Remove a job that has ended from Ray's list."""
        self._ask("DELETE", job)

    def runs(self) -> dict[str, Job]:
        """The latest job of each run, by the run's name."""
        jobs = [job for job in self._ask("GET") if FOLDER_KEY in (job["metadata"] or {})]
        jobs.sort(key=lambda job: job["start_time"])
        return {PurePath(job["metadata"][FOLDER_KEY]).name: job for job in jobs}

    def run(self, name: str) -> Job:
        """The latest job of a run.

        Raises:
            RunError: there is none.
        """
        runs = self.runs()
        if name not in runs:
            advice = (
                f"`zoray list --address {self.address}` shows all runs. One that another head or command has started "
                "has its log in its folder, as log.txt"
            )
            raise RunError(f"No run {name!r} was submitted to this head.", where=self.address, advice=advice)
        return runs[name]

    def folder(self, run: str, output_dir: str) -> str:
        """A run's folder on the cluster: `run` itself if it is a path. An `output_dir` other than "runs" decides."""
        if os.path.dirname(run):
            return run
        runs = self.runs() if output_dir == "runs" else {}
        return str(runs[run]["metadata"][FOLDER_KEY]) if run in runs else os.path.join(output_dir, run)

    def output(self, job: str) -> list[str]:
        """The lines that a job has printed so far."""
        text = self._ask("GET", f"{job}/logs")["logs"].rpartition("\n")[0]
        return [line for line in text.splitlines() if not _LINES_OF_RAY.search(line)]

    def follow(self, job: str, seconds: float = 1.0) -> Iterator[str]:
        """The lines that a job prints until it ends; `seconds` pass between two requests."""
        shown, ended = 0, False
        while not ended:
            ended = self.job(job)["status"] in ENDED
            lines = self.output(job)
            yield from lines[shown:]
            shown = len(lines)
            time.sleep(0 if ended else seconds)

    def run_command(self, *arguments: str) -> tuple[str, int]:
        """Run `zoray ARGUMENTS` on the head; returns its output and its exit status."""
        job = self.submit(shlex.join(["zoray", *arguments]), {}, {})
        output = "\n".join(self.follow(job, seconds=0.05))
        ended = self.job(job)
        self.delete(job)
        status = 0 if ended["status"] == "SUCCEEDED" else ended["driver_exit_code"] or 1
        return output or ended["message"], status

    def _ask(self, method: str, path: str = "", body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"{self.address}/api/jobs/{path}", data, self.headers, method=method)
        try:
            with urlopen(request, timeout=60 if body else 10) as response:
                reply = json.load(response)
            self._has_replied = True
            return reply
        except HTTPError as error:
            if error.code in (401, 403):
                raise ResourceError(
                    f"The cluster refuses {'this token' if self.headers else 'requests without a token'}.",
                    where=self.address,
                    advice="set RAY_AUTH_TOKEN to what `ray get-auth-token` prints on the head",
                ) from None
            reason = str(error)
            address_is_right = self._has_replied or error.code >= 500
        except (OSError, ValueError, HTTPException) as error:
            reason = str(getattr(error, "reason", error))
            address_is_right = self._has_replied
        if address_is_right:
            raise ResourceError(
                f"Ray's head has failed, was replaced, or cannot be reached any more: {reason}.",
                where=self.address,
                advice=(
                    f"nothing that was committed is lost. When the head is back, `zoray list --address {self.address}` "
                    "shows whether the run goes on, or needs `zoray resume`"
                ),
            )
        raise ResourceError(
            f"Ray's job server does not answer: {reason}.",
            where=self.address,
            advice="give the address of Ray's dashboard, as http://HEAD:8265",
        )


def _go_without_proxy(host: str) -> None:
    """Let this process, and Ray's client in it, ask a host of the local network directly: a proxy would not find it."""
    local = "." not in host
    with suppress(ValueError):
        local = ip_address(host).is_private
    if local and not proxy_bypass(host):
        known = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        os.environ["no_proxy"] = f"{known},{host}" if known else host


def logs(run: str, address: str | None, follow: bool = False) -> None:
    """Print what a run has printed, and with `follow` what it prints until it ends.

    Raises:
        RunError: there is no such run.
        ResourceError, SystemExit: as `submit`.
    """
    server = JobServer(address)
    job = server.run(run)["submission_id"]
    if follow:
        print_output(server, job, run, follow=True)
    else:
        print("\n".join(server.output(job)))


def run_on_head(address: str, command: str, run: str, *words: str, output_dir: str = "runs") -> None:
    """Run `zoray COMMAND RUN WORDS` on the cluster's head, and print its output.

    Raises:
        ResourceError: the job server does not answer.
        SystemExit: the command's exit status, unless it is 0.
    """
    server = JobServer(address)
    output, status = server.run_command(command, server.folder(run, output_dir), *words)
    print(output, file=sys.stderr if status else sys.stdout)
    if status:
        raise SystemExit(status)


def listing(address: str, as_json: bool = False, output_dir: str = "runs") -> None:
    """Print the runs of a cluster: those that were submitted to its head, and the others in `output_dir` there.

    Raises:
        ResourceError: the job server does not reply, or the head cannot list its runs.
    """
    server = JobServer(address)
    rows = _stored_runs(server, output_dir) | _submitted_runs(server)
    if as_json:
        print(json.dumps(list(rows.values())))
        return
    for row in rows.values():
        print("{name:<24} {state:<9} {text}".format(**row))
    if not rows:
        print(f"no runs in {output_dir} on the head: start one with `zoray submit CONFIG`")


def _submitted_runs(server: JobServer) -> dict[str, dict[str, str]]:
    """The state of each run's job, and the last thing that the run has said about itself."""
    rows = {}
    for name, job in server.runs().items():
        said = [line for line in server.output(job["submission_id"]) if line.startswith(("step ", "error: "))]
        state = "stopped" if job["driver_exit_code"] == 130 else job["status"].lower()
        rows[name] = {"name": name, "state": state, "text": said[-1] if said else job["message"]}
    return rows


def _stored_runs(server: JobServer, output_dir: str) -> dict[str, dict[str, str]]:
    """The runs in a folder on the head. Ray's list of jobs ends with its head, but a shared volume stays."""
    output, status = server.run_command("list", "--json", f"--output-dir={output_dir}")
    if status:
        raise ResourceError(f"The head cannot list its runs: {output.removeprefix('error: ')}", where=server.address)
    rows = {}
    # Warnings of libraries may stand around the line of JSON.
    for run in json.loads(next(line for line in output.splitlines() if line.startswith(("[{", "[]")))):
        steps = f"step {run['step']}/{run['max_steps'] or '?'}"
        text = f"{steps}  {run['text']}" if run["text"] else steps
        rows[run["name"]] = {"name": run["name"], "state": _JOB_STATES.get(run["state"], run["state"]), "text": text}
    return rows


def print_output(server: JobServer, job: str, run: str, follow: bool) -> None:
    """Print a run's output until the run ends, or without `follow` until it starts."""
    try:
        for line in server.follow(job):
            print(line, flush=True)
            if not follow and not line.startswith("error: "):
                print(f"  zoray logs {run} --follow --address {server.address}")
                return
            follow = True
    except KeyboardInterrupt:
        print(f"\nthe run {run} goes on; `zoray stop {run} --address {server.address}` ends it")
        raise SystemExit(130) from None
    ended = server.job(job)
    if ended["status"] != "SUCCEEDED":
        if ended["driver_exit_code"] is None:
            print(ended["message"], file=sys.stderr)
        raise SystemExit(ended["driver_exit_code"] or 1)
