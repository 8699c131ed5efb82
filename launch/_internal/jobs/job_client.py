"""A client of Ray's job server: starts `zoray` commands on a cluster's head, and reads what they print."""

from __future__ import annotations

import json
import logging
import os
import re
import secrets
import shlex
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from http.client import BadStatusLine, HTTPException, UnknownProtocol
from ipaddress import ip_address
from pathlib import Path, PurePath
from typing import IO, Any, NoReturn
from urllib.error import HTTPError
from urllib.parse import urlencode, urlsplit
from urllib.request import Request, proxy_bypass, urlopen

from pydantic import TypeAdapter

from actors._internal.reporting.status import RunStatus
from launch._internal.jobs.published import FOLDER, STATUS, file_name
from zoray._core import __version__
from zoray.errors import ConfigError, ResourceError, RunError

Job = dict[str, Any]
"""Ray's description of a job."""

FOLDER_KEY = "zoray_run"
"""Key in the metadata of a run's job. The value is the run's folder on the cluster."""

NAME_KEY = "job_name"
"""Key in a job's metadata for the name that Ray's dashboard shows."""

INPUTS_PACKAGE = "gcs://_ray_pkg_zoray_"
"""Start of the URI of a package with a run's inputs."""

ENDED = ("SUCCEEDED", "FAILED", "STOPPED")

_VARIABLES = {
    "RAY_JOB_STOP_WAIT_TIME_S": "3600",  # `ray job stop` gives a run an hour to finish its step, not three seconds
    "ZORAY_ADDRESS": "",  # or a head that has it would send the command on
}
_NO_COMMAND = 127
_WRONG_USAGE = 2
_STOP_TIMEOUT = 10.0
_LONGEST_STREAM = 7 * 24 * 3600
"""Seconds after which the dashboard cuts a file off. Its default is 30."""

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
        self._folders: dict[str, bytes] = {}

    def submit(self, command: str, metadata: dict[str, str], runtime_env: dict[str, Any]) -> str:
        """Start a job that runs a `zoray` command. Return its id."""
        runtime_env = runtime_env | {"env_vars": _VARIABLES | runtime_env.get("env_vars", {})}
        job: dict[str, Any] = {"entrypoint": command, "metadata": metadata, "runtime_env": runtime_env}
        if NAME_KEY in metadata:
            name = re.sub(r"[^A-Za-z0-9._-]+", "-", metadata[NAME_KEY])[:100]
            job["submission_id"] = f"{name}-{secrets.token_hex(4)}"
        if not _names_local_files(runtime_env):
            return str(self._request("POST", body=job)["submission_id"])
        from ray.job_submission import JobSubmissionClient

        self._request("GET")  # fails at once if there is no server; Ray's client would retry for minutes
        logging.disable(logging.INFO)  # Ray's loggers set their own levels
        try:
            return str(JobSubmissionClient(self.address, headers=self.headers).submit_job(**deepcopy(job)))
        except (RuntimeError, ValueError, TypeError, OSError) as error:
            reason = str(error).partition("\n")[0]
            advice = "Ray takes 100 MiB: list large files in .rayignore, and give the run an output_dir in a bucket"
            raise ConfigError(
                f"The job's files cannot be uploaded: {reason}",
                where="--working-dir or --runtime-env",
                advice=advice if isinstance(error, RuntimeError | ConnectionError) or "size" in reason else None,
            ) from None
        finally:
            logging.disable(logging.NOTSET)

    def has_package(self, uri: str) -> bool:
        """Return whether the head has an uploaded package. Ray keeps one that was asked for, for ten minutes."""
        with suppress(OSError, HTTPException), urlopen(self._package(uri), timeout=60):
            return True
        return False

    def put_package(self, uri: str, chunks: Iterable[bytes], size: int) -> None:
        """Upload a zip file of `size` bytes, which a runtime environment can then name."""
        request = self._package(uri, data=chunks, method="PUT")
        request.add_header("Content-Length", str(size))
        self._send(request, timeout=300)

    def _package(self, uri: str, **options: Any) -> Request:
        return Request(f"{self.address}/api/packages/{uri.replace('://', '/')}", headers=self.headers, **options)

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
        jobs = [job for job in map(self._with_folder, self._request("GET")) if FOLDER_KEY in job["metadata"]]
        jobs.sort(key=lambda job: job["start_time"])
        return [(PurePath(job["metadata"][FOLDER_KEY]).name, job) for job in jobs]

    def _with_folder(self, job: Job) -> Job:
        """Add the run's folder to a job of plain `ray job submit`, which publishes it once it has connected to Ray."""
        metadata = job["metadata"] or {}
        if FOLDER_KEY not in metadata and job.get("job_id") and "zoray" in job["entrypoint"]:
            folder = self._folders.get(job["submission_id"]) or self.published(job, FOLDER)
            if folder:
                self._folders[job["submission_id"]] = folder
                metadata[FOLDER_KEY] = os.fsdecode(folder)
        return job | {"metadata": metadata}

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
        if job["status"] == "RUNNING" and (content := self.published(job, STATUS)):
            with suppress(ValueError):
                return TypeAdapter(RunStatus).validate_json(content)
        return None

    def published(self, job: Job, name: str) -> bytes | None:
        """Return a file that a run's job has published, or None if the dashboard does not have it."""
        if job.get("job_id") and job.get("driver_node_id"):
            with suppress(OSError, HTTPException), self.open_file(job, file_name(name, job["job_id"])) as stream:
                return stream.read()
        return None

    def open_file(self, job: Job, name: str, timeout: float = 10) -> IO[bytes]:
        """Open a file among Ray's logs on a job's machine. It raises what `urlopen` does."""
        query = {"node_id": job["driver_node_id"], "filename": name, "lines": -1, "timeout": _LONGEST_STREAM}
        request = Request(f"{self.address}/api/v0/logs/file?{urlencode(query)}", headers=self.headers)
        stream: IO[bytes] = urlopen(request, timeout=timeout)
        return stream

    def output(self, job: str) -> list[str]:
        """Return the lines that a job has printed so far."""
        text = self._request("GET", f"{job}/logs")["logs"].rpartition("\n")[0]
        return [line for line in text.splitlines() if not _LINES_OF_RAY.search(line)]

    def follow(self, job: str, seconds: float = 1.0) -> Iterator[str]:
        """Yield the lines that a job prints until it ends, polling at an interval of `seconds`."""
        shown = 0
        ended = False
        while not ended:
            described = self.job(job)
            if described["driver_exit_code"] == _NO_COMMAND:
                advice = "start Ray in the environment in which Zoray is installed"
                raise ResourceError(
                    "The head of the cluster has no command `zoray`.", where=self.address, advice=advice
                )
            ended = described["status"] in ENDED
            lines = self.output(job)
            yield from lines[shown:]
            shown = len(lines)
            time.sleep(0 if ended else seconds)

    @contextmanager
    def running(self, arguments: Sequence[str], runtime_env: dict[str, Any], label: Sequence[str]) -> Iterator[str]:
        """Yield the id of a job that runs `zoray ARGUMENTS`. After the block, stop it and delete it."""
        job = self.submit(entrypoint(*arguments), {NAME_KEY: " ".join(["zoray", *label])}, runtime_env)
        try:
            yield job
        finally:
            with suppress(ResourceError):  # the block's own error or result matters more
                deadline = time.monotonic() + _STOP_TIMEOUT
                while self.job(job)["status"] not in ENDED and time.monotonic() < deadline:
                    self._request("POST", f"{job}/stop")
                    time.sleep(0.2)
                self.delete(job)

    def run_command(self, *arguments: str, runtime_env: dict[str, Any] | None = None) -> tuple[str, int]:
        """Run `zoray ARGUMENTS` on the head. Return its output and its exit status."""
        with self.running(arguments, runtime_env or {}, label=arguments[:2]) as job:
            output = "\n".join(self.follow(job, seconds=0.1))
            ended = self.job(job)
        if ended["status"] == "SUCCEEDED":
            return output, 0
        has_run = output and ended["driver_exit_code"] is not None
        return output if has_run else ended["message"], ended["driver_exit_code"] or 1

    def check_version(self, runtime_env: dict[str, Any] | None = None) -> None:
        """Raise ResourceError if the head has another version of Zoray than this machine."""
        output, _ = self.run_command("--version", runtime_env=runtime_env)
        if (match := re.search(r"^zoray (\S+)$", output, re.MULTILINE)) and match[1] != __version__:
            what = f"The cluster has Zoray {match[1]}, and this machine has {__version__}."
            raise ResourceError(what, where=self.address, advice="install the same version on both")

    def raise_failure(self, job: str, runtime_env: dict[str, Any]) -> NoReturn:
        """End this command as a job has ended, whose output is printed already."""
        ended = self.job(job)
        if ended["driver_exit_code"] == _WRONG_USAGE:
            self.check_version(runtime_env)
        if not ended["driver_exit_code"]:
            raise ResourceError(f"The job on the head has ended early: {ended['message']}", where=self.address)
        raise SystemExit(ended["driver_exit_code"])

    def _request(self, method: str, path: str = "", body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"{self.address}/api/jobs/{path}", data, self.headers, method=method)
        return self._send(request, timeout=60 if body or self._has_replied else 10)

    def _send(self, request: Request, timeout: float) -> Any:
        try:
            with urlopen(request, timeout=timeout) as response:
                reply = None if request.method == "PUT" else json.load(response)
            self._has_replied = True
            return reply
        except HTTPError as error:
            if error.code in (401, 403):
                raise ResourceError(
                    f"The cluster refuses {'this token' if self.headers else 'requests without a token'}.",
                    where=self.address,
                    advice="set RAY_AUTH_TOKEN to what `ray get-auth-token` prints on the head",
                ) from None
            if error.code in (400, 413) and request.data and self._has_replied:
                last_line = error.read().decode(errors="replace").strip().rpartition("\n")[2]
                raise ConfigError(f"The cluster refuses the job ({error}): {last_line}", where=self.address) from None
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


def entrypoint(*arguments: str) -> str:
    """Return the shell command of a job that runs `zoray ARGUMENTS`.

    Without `exec`, `ray job stop` would end the shell first, and may wait for an orphan that nobody reaps.
    """
    return shlex.join(["exec", "zoray", *arguments])


def _names_local_files(runtime_env: dict[str, Any]) -> bool:
    """Return whether Ray's own client must upload or read files of this machine for a runtime environment."""
    paths = [*map(runtime_env.get, ("working_dir", "pip", "uv", "conda")), *runtime_env.get("py_modules", ())]
    paths += [section.get("packages") for section in paths if isinstance(section, dict)]
    return any(isinstance(path, str) and "://" not in path for path in paths)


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
