"""A client of Ray's job server: starts `zoray` commands on a cluster's head, and reads what they print."""

from __future__ import annotations

import logging
import os
import re
import secrets
import shlex
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from pathlib import PurePath
from typing import IO, Any, NoReturn
from urllib.parse import urlencode

import tenacity
from pydantic import TypeAdapter

from actors.metrics.status import RunStatus
from launch.jobs.dashboard import Dashboard, Upload
from launch.jobs.failures import PROXY_FAULTS, Refused
from launch.jobs.published import FOLDER, STATUS, file_name
from launch.terminal import console
from zoray.errors import ConfigError, ResourceError, RunError, ZorayError
from zoray.system.release import __version__

Job = dict[str, Any]
"""Ray's description of a job."""

FOLDER_KEY = "zoray_run"
"""Key in the metadata of a run's job. The value is the run's folder on the cluster."""

NAME_KEY = "job_name"
"""Key in a job's metadata for the name that Ray's dashboard shows."""

SHORT_KEY = "zoray_short_job"
"""Key in the metadata of a command's job, which a later command deletes from Ray's list."""

ADDRESS_VARIABLE = "ZORAY_USER_ADDRESS"
"""Variable of a job with the dashboard's address, as the machine that has submitted it reaches it."""

STOP_SIGNAL_VARIABLE = "RAY_JOB_STOP_SIGNAL"

INPUTS_PACKAGE = "gcs://_ray_pkg_zoray_"
"""Start of the URI of a package with a run's inputs."""

ENDED = ("SUCCEEDED", "FAILED", "STOPPED")

_VARIABLES = {
    "RAY_JOB_STOP_WAIT_TIME_S": "3600",  # `ray job stop` gives a run an hour to finish its step, not three seconds
    "ZORAY_ADDRESS": "",  # or a head that has it would send the command on
}
_NO_COMMAND = 127
WRONG_USAGE = 2
_CLEANUP_SECONDS = 5.0
_UPLOAD_ATTEMPTS = tenacity.stop_after_attempt(5)
_OF_RAYS_LIMIT = "Maximum request body size"

_KEPT_MILLISECONDS = 120_000
"""How long a short job stays in Ray's list. If it is deleted while Ray still monitors it, it comes back as FAILED."""

_OVERLAP = 8
"""Lines that the tail of a job's output must share with the known lines, to show where the new ones begin.

If the same lines occur twice, `zoray logs -f` may skip what lies between.
"""

_TAILS = (2 * _OVERLAP, 128, 1024, 8192)
"""Lengths of the tails that are tried, in lines."""

_READ_WHOLE = 128
"""Lines up to which an output is fetched whole. In a tail, a report that repeats them would pass for them."""

_LONGEST_STREAM = 7 * 24 * 3600
"""Seconds after which the dashboard cuts a file off. Its default is 30."""

_LINES_OF_RAY = re.compile(r"^Running entrypoint for job |INFO job_manager\.py:\d+ -- Runtime env is setting up")


class JobServer:
    """Client for Ray's job server. It uses the REST API, because importing Ray's own client takes seconds.

    Args:
        address: Address of Ray's dashboard, with or without `http://`. Default: $RAY_ADDRESS, or else 127.0.0.1:8265.
    """

    def __init__(self, address: str | None = None) -> None:
        self.dashboard = Dashboard(address or os.environ.get("RAY_ADDRESS") or "127.0.0.1:8265")
        self.headers = self.dashboard.headers
        self._folders: dict[str, bytes] = {}

    @property
    def address(self) -> str:
        return self.dashboard.address

    def submit(self, command: str, metadata: dict[str, str], runtime_env: dict[str, Any]) -> str:
        """Start a job that runs a `zoray` command. Return its id.

        The id is chosen here, and Ray refuses a second job with it. So a repeated request starts nothing.
        """
        variables = _VARIABLES | runtime_env.get("env_vars", {}) | {ADDRESS_VARIABLE: self.address}
        name = re.sub(r"[^A-Za-z0-9._-]+", "-", metadata.get(NAME_KEY, "zoray"))[:100]
        job_id = f"{name}-{secrets.token_hex(4)}"
        runtime_env = runtime_env | {"env_vars": variables}
        job = {"entrypoint": command, "metadata": metadata, "runtime_env": runtime_env, "submission_id": job_id}
        if _names_local_files(runtime_env):
            self._submit_with_files(job)
            return job_id
        try:
            return str(self._request("POST", body=job)["submission_id"])
        except Refused as error:
            if self._has_job(job_id):
                return job_id
            raise self._for_upload(error, "the job") from None

    def _submit_with_files(self, job: dict[str, Any]) -> None:
        """Submit a job through Ray's own client, which uploads the folders of its runtime environment."""
        from ray.job_submission import JobSubmissionClient

        @tenacity.retry(retry=tenacity.retry_if_exception(_is_of_link), stop=_UPLOAD_ATTEMPTS, reraise=True)
        def submit() -> None:
            verify = self.dashboard.verify if self.address.startswith("https:") else True
            try:
                JobSubmissionClient(self.address, headers=self.headers, verify=verify).submit_job(**deepcopy(job))
            except (RuntimeError, OSError):
                if not self._has_job(job["submission_id"]):  # this also waits for the end of an outage
                    raise

        self._request("GET")  # fails at once if there is no server; Ray's client would retry for minutes
        logging.disable(logging.INFO)  # Ray's loggers set their own levels
        try:
            submit()
        except (RuntimeError, ValueError, TypeError, OSError) as error:
            if "status code 413" in str(error) and _OF_RAYS_LIMIT not in str(error):
                raise self._over_proxys_limit("the folders of --working-dir or --runtime-env") from None
            reason = str(error).partition("\n")[0]
            advice = "Ray takes 100 MiB: list large files in .rayignore, and give the run an output_dir in a bucket"
            raise ConfigError(
                f"The job's files cannot be uploaded: {reason}",
                where="--working-dir or --runtime-env",
                advice=advice if isinstance(error, RuntimeError | ConnectionError) or "size" in reason else None,
            ) from None
        finally:
            logging.disable(logging.NOTSET)

    def _has_job(self, job: str) -> bool:
        with suppress(Refused):
            return bool(self.job(job))
        return False

    def _over_proxys_limit(self, upload: str) -> ConfigError:
        return ConfigError(
            f"A proxy in front of Ray limits the size of a request, and refuses {upload} (HTTP 413).",
            where=self.address,
            advice="raise its limit (client_max_body_size in nginx, proxy-body-size in its ingress), "
            "or give the run an output_dir in a bucket",
        )

    def _for_upload(self, error: Refused, upload: str) -> ZorayError:
        """Return the error to raise for a job or a package that the dashboard or a proxy has refused."""
        if error.status == 413 and _OF_RAYS_LIMIT not in error.reply:
            return self._over_proxys_limit(upload)
        if error.status not in (400, 413) or error.is_of_proxy or not self.dashboard.has_replied:
            return error
        last_line = error.reply.strip().rpartition("\n")[2]
        return ConfigError(f"The cluster refuses the job (HTTP {error.status}): {last_line}", where=self.address)

    def has_package(self, uri: str) -> bool:
        """Return whether the head has an uploaded package. Ray keeps one that was asked for, for ten minutes."""
        with suppress(Refused):
            self.dashboard.retrying(lambda: self.dashboard.open(_package_path(uri)).close())
            return True
        return False

    def put_package(self, uri: str, chunks: Iterable[bytes], size: int) -> None:
        """Upload a zip file of `size` bytes, which a runtime environment can then name. Each attempt reads `chunks`."""
        path = _package_path(uri)
        try:
            self.dashboard.retrying(lambda: self.dashboard.open(path, "PUT", Upload(chunks, size), timeout=300).close())
        except Refused as error:
            raise self._for_upload(error, f"an upload of {console.size(size)}") from None

    def job(self, job: str) -> Job:
        """Return Ray's description of a job."""
        return dict(self._request("GET", job))

    def delete(self, job: str) -> None:
        """Remove a job that has ended from Ray's list."""
        try:
            self._request("DELETE", job)
        except Refused:
            if self._has_job(job):  # otherwise an earlier attempt has deleted it
                raise

    def stop(self, job: str) -> None:
        """Ask Ray to stop a job. It sends one signal, however often it is asked."""
        self._request("POST", f"{job}/stop")

    def short_jobs(self) -> list[Job]:
        """Return the jobs of commands that are no runs."""
        return [job for job in self._request("GET") if SHORT_KEY in (job["metadata"] or {})]

    def runs(self) -> dict[str, Job]:
        """Return the latest job of each run, by the run's name."""
        return dict(self.history())

    def history(self) -> list[tuple[str, Job]]:
        """Return the jobs of all runs, oldest first, each with its run's name."""
        jobs = [job for job in map(self._with_folder, self._request("GET")) if FOLDER_KEY in job["metadata"]]
        jobs.sort(key=lambda job: job["start_time"])
        return [(PurePath(job["metadata"][FOLDER_KEY]).name, job) for job in jobs]

    def jobs_in(self, folder: str) -> list[Job]:
        """Return the jobs of the run in a folder, oldest first. Another folder may have a run of the same name."""
        jobs = []
        for _, job in self.history():
            own = str(job["metadata"][FOLDER_KEY])
            published = self.published(job, FOLDER) if PurePath(own).name == PurePath(folder).name else None
            if PurePath(folder) in (PurePath(own), PurePath(os.fsdecode(published or own))):  # relative, and absolute
                jobs.append(job)
        return jobs

    def _with_folder(self, job: Job) -> Job:
        """Add the run's folder to a job of plain `ray job submit`, which publishes it once it has connected to Ray."""
        metadata = job["metadata"] or {}
        if metadata.keys().isdisjoint({FOLDER_KEY, SHORT_KEY}) and job.get("job_id") and "zoray" in job["entrypoint"]:
            folder = self._folders.get(job["submission_id"]) or self.published(job, FOLDER)
            if folder:
                self._folders[job["submission_id"]] = folder
                metadata[FOLDER_KEY] = os.fsdecode(folder)
        return job | {"metadata": metadata}

    def run(self, name: str) -> Job:
        """Return the latest job of a run, or raise RunError if there is none."""
        runs = self.runs()
        if name not in runs:
            advice = f"`zoray list --address {self.address}` shows all runs"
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

    def require_one_run(self, run: str, output_dir: str) -> None:
        """Raise a `RunError` if `folder` would have to choose between runs of one name."""
        if os.path.dirname(run) or output_dir != "runs":
            return
        folders: dict[str, str] = {}  # the absolute path, by the one that was submitted
        for name, job in self.history():
            if name == run:
                given = str(job["metadata"][FOLDER_KEY])
                folders[given] = os.fsdecode(self.published(job, FOLDER) or folders.get(given, given))
        if len(set(map(PurePath, folders.values()))) > 1:
            what = f"{run} could mean several runs: {' and '.join(sorted(set(folders.values())))}."
            raise RunError(what, where=self.address, advice="give the whole path of the one that you mean")

    def run_status(self, job: Job) -> RunStatus | None:
        """Return the latest status of a job's run, or None if it has published none."""
        if job["status"] == "RUNNING" and (content := self.published(job, STATUS)):
            with suppress(ValueError):
                return TypeAdapter(RunStatus).validate_json(content)
        return None

    def published(self, job: Job, name: str, lines: int = -1) -> bytes | None:
        """Return a file that a run's job has published, as `read_file` does."""
        return self.read_file(job, file_name(name, job["job_id"]), lines) if job.get("job_id") else None

    def read_file(self, job: Job, name: str, lines: int = -1) -> bytes | None:
        """Return a file among Ray's logs on a job's machine, or its last `lines`. None if the dashboard lacks it."""

        def attempt() -> bytes:
            with self.open_file(job, name, lines=lines) as stream:
                return stream.read()

        if job.get("driver_node_id"):
            with suppress(Refused):
                return self.dashboard.retrying(attempt)
        return None

    def open_file(self, job: Job, name: str, timeout: float = 30, lines: int = -1) -> IO[bytes]:
        """Open what `read_file` returns, with one attempt. It raises one of `LINK_ERRORS`."""
        query = {"node_id": job["driver_node_id"], "filename": name, "lines": lines, "timeout": _LONGEST_STREAM}
        return self.dashboard.open(f"/api/v0/logs/file?{urlencode(query)}", timeout=timeout)

    def output(self, job: str) -> list[str]:
        """Return the lines that a job has printed so far."""
        return _whole_lines(self._request("GET", f"{job}/logs")["logs"])

    def tail(self, job: Job, count: int) -> list[str]:
        """Return about the last `count` lines of `output`, or all of them if the dashboard serves no files."""
        content = self.read_file(job, f"job-driver-{job['submission_id']}.log", count)
        return self.output(job["submission_id"]) if content is None else _whole_lines(content.decode(errors="replace"))

    def _lines_after(self, job: Job, known: list[str]) -> list[str]:
        """Return the output after the known lines. Ray serves no offsets, so this looks for their end in a tail."""
        for count in _TAILS if len(known) > _READ_WHOLE else ():
            tail = self.tail(job, count)
            candidates = (end for end in range(_OVERLAP, len(tail) + 1) if tail[end - 1] == known[-1])
            ends = [end for end in candidates if tail[:end] == known[-end:]]
            if len(ends) == 1:  # lines that repeat fit in several places
                return tail[ends[0] :]
        return self.output(job["submission_id"])[len(known) :]

    def follow(self, job: str, seconds: float = 1.0) -> Iterator[str]:
        """Yield the lines that a job prints until it ends, polling at an interval of `seconds`."""
        shown: list[str] = []
        ended = False
        while not ended:
            described = self.job(job)
            if described["driver_exit_code"] == _NO_COMMAND:
                advice = "start Ray in the environment in which Zoray is installed"
                raise ResourceError(
                    "The head of the cluster has no command `zoray`.", where=self.address, advice=advice
                )
            ended = described["status"] in ENDED
            lines = self._lines_after(described, shown)
            yield from lines
            shown += lines
            time.sleep(0 if ended else seconds)

    @contextmanager
    def running(self, arguments: Sequence[str], runtime_env: dict[str, Any], label: Sequence[str]) -> Iterator[str]:
        """Yield the id of a job that runs `zoray ARGUMENTS`. After the block, stop it, and delete old short jobs."""
        job = self.submit(entrypoint(*arguments), {NAME_KEY: " ".join(["zoray", *label]), SHORT_KEY: "1"}, runtime_env)
        try:
            yield job
        finally:
            usual_seconds = self.dashboard.retry_seconds
            self.dashboard.retry_seconds = min(usual_seconds, _CLEANUP_SECONDS)
            with suppress(ResourceError):  # the block's own error or result matters more
                self._clean_up(self.job(job))
            self.dashboard.retry_seconds = usual_seconds

    def _clean_up(self, job: Job) -> None:
        if job["status"] not in ENDED:
            self.stop(job["submission_id"])
        long_ago = job["start_time"] - _KEPT_MILLISECONDS  # by the head's clock
        for earlier in self.short_jobs():
            if earlier["status"] in ENDED and (earlier["end_time"] or long_ago) < long_ago:
                self.delete(earlier["submission_id"])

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
        if ended["driver_exit_code"] == WRONG_USAGE:
            self.check_version(runtime_env)
        if not ended["driver_exit_code"]:
            raise ResourceError(f"The job on the head has ended early: {ended['message']}", where=self.address)
        raise SystemExit(ended["driver_exit_code"])

    def _request(self, method: str, path: str = "", body: Any = None) -> Any:
        return self.dashboard.json(method, f"/api/jobs/{path}", body)


def _is_of_link(error: BaseException) -> bool:
    """Return whether Ray's client has failed for the network or a proxy."""
    return isinstance(error, OSError) or any(f"status code {status}" in str(error) for status in PROXY_FAULTS)


def _package_path(uri: str) -> str:
    return f"/api/packages/{uri.replace('://', '/')}"


def _whole_lines(output: str) -> list[str]:
    """Return a job's output without Ray's own lines, and without a last one that is still being written."""
    end = max(output.rfind("\n"), output.rfind("\r")) + 1
    return [line for line in output[:end].splitlines() if not _LINES_OF_RAY.search(line)]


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
