"""A client of Ray's job server: starts `zoray` commands on a cluster's head, and reads what they print."""

from __future__ import annotations

import json
import logging
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.client import BadStatusLine, HTTPException, UnknownProtocol
from ipaddress import ip_address
from pathlib import Path, PurePath
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode, urlsplit
from urllib.request import Request, proxy_bypass, urlopen

from pydantic import TypeAdapter
from pydantic_core import to_json

from actors._internal.reporting.status import RunStatus
from zoray.errors import ConfigError, ResourceError, RunError

Job = dict[str, Any]
"""Ray's description of a job."""

FOLDER_KEY = "zoray_run"
"""Key in the metadata of a run's job. The value is the run's folder on the cluster."""

_STATUS_FILE = "zoray-status-{}.json"
"""Name of the file with a run's status, by the id of its job."""

ENDED = ("SUCCEEDED", "FAILED", "STOPPED")
_REQUIRE_ZORAY = (
    "command -v zoray >/dev/null || { echo 'error: The head of the cluster has no command `zoray`.'; "
    "echo '  to do: start Ray in the environment in which Zoray is installed'; exit 7; }; "
)
_LINES_OF_RAY = re.compile(r"^Running entrypoint for job |INFO job_manager\.py:\d+ -- Runtime env is setting up")


class JobServer:
    """Client for Ray's job server. It uses the REST API, because importing Ray's own client takes seconds.

    Args:
        address: Address of Ray's dashboard, with or without `http://`. Default: $RAY_ADDRESS, or else 127.0.0.1:8265.
    """

    def __init__(self, address: str | None = None) -> None:
        address = address or os.environ.get("RAY_ADDRESS") or "127.0.0.1:8265"
        self.address = (address if "://" in address else f"http://{address}").rstrip("/")
        _bypass_proxy(urlsplit(self.address).hostname or "")
        token = _find_token()
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._has_replied = False

    def submit(self, command: str, metadata: dict[str, str], runtime_env: dict[str, Any]) -> str:
        """Start a job that runs a `zoray` command. Return its id."""
        entrypoint = _REQUIRE_ZORAY + command
        job: dict[str, Any] = {"entrypoint": entrypoint, "metadata": metadata, "runtime_env": runtime_env}
        if "working_dir" not in runtime_env:
            return str(self._request("POST", body=job)["submission_id"])
        from ray.job_submission import JobSubmissionClient

        logging.getLogger("ray").setLevel(logging.WARNING)
        self._request("GET")  # fails at once if there is no server; Ray's client would retry for minutes
        try:
            return str(JobSubmissionClient(self.address, headers=self.headers).submit_job(**job))
        except (RuntimeError, ValueError) as error:
            reason = str(error).splitlines()[0]
            raise ConfigError(f"The folder cannot be uploaded: {reason}", where="--working-dir") from None

    def job(self, job: str) -> Job:
        """Return Ray's description of a job."""
        return dict(self._request("GET", job))

    def delete(self, job: str) -> None:
        """Remove a job that has ended from Ray's list."""
        self._request("DELETE", job)

    def runs(self) -> dict[str, Job]:
        """Return the latest job of each run, by the run's name."""
        return dict(self.history())

    def history(self) -> list[tuple[str, Job]]:
        """Return the jobs of all runs, oldest first, each with its run's name."""
        jobs = [job for job in self._request("GET") if FOLDER_KEY in (job["metadata"] or {})]
        jobs.sort(key=lambda job: job["start_time"])
        return [(PurePath(job["metadata"][FOLDER_KEY]).name, job) for job in jobs]

    def run(self, name: str) -> Job:
        """Return the latest job of a run, or raise RunError if there is none."""
        runs = self.runs()
        if name not in runs:
            advice = (
                f"`zoray list --address {self.address}` shows all runs. One that another head or command has started "
                "has its log in its folder, as log.txt"
            )
            raise RunError(f"No run {name!r} was submitted to this head.", where=self.address, advice=advice)
        return runs[name]

    def folder(self, run: str, output_dir: str) -> str:
        """Return a run's folder on the cluster.

        That is `run` itself if it is a path. Otherwise the run's job names it, unless `output_dir` is not the default.
        """
        if os.path.dirname(run):
            return run
        runs = self.runs() if output_dir == "runs" else {}
        return str(runs[run]["metadata"][FOLDER_KEY]) if run in runs else os.path.join(output_dir, run)

    def run_status(self, job: Job) -> RunStatus | None:
        """Return the latest status of a job's run, or None if it has published none."""
        if job["status"] != "RUNNING" or not job.get("job_id"):
            return None
        query = {"node_id": job["driver_node_id"], "filename": _STATUS_FILE.format(job["job_id"]), "lines": -1}
        request = Request(f"{self.address}/api/v0/logs/file?{urlencode(query)}", headers=self.headers)
        with suppress(OSError, ValueError, HTTPException), urlopen(request, timeout=10) as response:
            return TypeAdapter(RunStatus).validate_json(response.read())
        return None

    def output(self, job: str) -> list[str]:
        """Return the lines that a job has printed so far."""
        text = self._request("GET", f"{job}/logs")["logs"].rpartition("\n")[0]
        return [line for line in text.splitlines() if not _LINES_OF_RAY.search(line)]

    def follow(self, job: str, seconds: float = 1.0) -> Iterator[str]:
        """Yield the lines that a job prints until it ends, polling at an interval of `seconds`."""
        shown = 0
        ended = False
        while not ended:
            ended = self.job(job)["status"] in ENDED
            lines = self.output(job)
            yield from lines[shown:]
            shown = len(lines)
            time.sleep(0 if ended else seconds)

    def run_command(self, *arguments: str) -> tuple[str, int]:
        """Run `zoray ARGUMENTS` on the head. Return its output and its exit status."""
        job = self.submit(shlex.join(["zoray", *arguments]), {}, {})
        output = "\n".join(self.follow(job, seconds=0.05))
        ended = self.job(job)
        self.delete(job)
        status = 0 if ended["status"] == "SUCCEEDED" else ended["driver_exit_code"] or 1
        return output or ended["message"], status

    def _request(self, method: str, path: str = "", body: Any = None) -> Any:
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
            if type(error) in (BadStatusLine, UnknownProtocol, json.JSONDecodeError, UnicodeDecodeError):
                reason = "another kind of server replies, so this is not the port of Ray's dashboard"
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
            advice="give the address of Ray's dashboard, as http://HEAD:8265, or start an ended port-forward again",
        )


def _find_token() -> str:
    """Return Ray's token, from where Ray's own client takes it. It is empty if there is none."""
    if token := os.environ.get("RAY_AUTH_TOKEN"):
        return token
    path = Path(os.environ.get("RAY_AUTH_TOKEN_PATH", "~/.ray/auth_token")).expanduser()
    return path.read_text().strip() if path.is_file() else ""


def _bypass_proxy(host: str) -> None:
    """Add a host of the local network to `no_proxy`, which Ray's client reads too. A proxy would not find it."""
    local = "." not in host
    with suppress(ValueError):
        local = ip_address(host).is_private
    if local and not proxy_bypass(host):
        known = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        os.environ["no_proxy"] = f"{known},{host}" if known else host


def publishing(show: Callable[[RunStatus], None]) -> Callable[[RunStatus], None]:
    """Return a function that shows a status, and writes it as a file among Ray's logs for `JobServer.run_status`.

    The dashboard serves that file, so `zoray status --address` needs no job. This process must be connected to Ray.
    """
    import ray

    from actors._internal.cluster.ray_private import logs_folder

    name = _STATUS_FILE.format(ray.get_runtime_context().get_job_id())

    def publish(status: RunStatus) -> None:
        show(status)
        # A driver on Ray Client has no node. Without the file, `zoray status` starts a job on the head.
        with suppress(OSError, AttributeError):
            temporary = Path(logs_folder(), f"{name}.tmp")
            temporary.write_bytes(to_json(status) + b"\n")
            temporary.replace(temporary.with_name(name))

    return publish
