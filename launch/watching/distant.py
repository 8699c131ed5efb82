"""Pages and metrics through Ray's dashboard: a run's job publishes them, and `zoray monitor --address` reads them."""

from __future__ import annotations

import asyncio
import json
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST

from actors.metrics.overview import flatten
from actors.metrics.page.data import encode, live_commands, run_data, summary
from actors.metrics.record import RecordReader, Row
from actors.metrics.status import Progress, RunStatus
from launch.jobs.advice import for_remote_user
from launch.jobs.job_client import ENDED, Job, JobServer
from launch.jobs.published import publish
from launch.stored.code import Outline
from launch.stored.summary import stored_status
from launch.watching.comparison import differences, flat_keys
from launch.watching.pages import BACK
from launch.watching.status import commands_after
from zoray.errors import ResourceError, ZorayError
from zoray.run.folder import RunFolder
from zoray.system import direct_http

if TYPE_CHECKING:
    from zoray.schema import RunConfig

_PAGE = "page.json"
_METRICS = "metrics.txt"
_INTERVAL = 5.0
_TIMEOUT = 10.0
_RETRY_SECONDS = 2.0  # the page and Prometheus ask again by themselves

Show = Callable[[RunStatus], None]


@contextmanager
def publishing_page(show: Show, folder: RunFolder, config: RunConfig) -> Iterator[Show]:
    """Publish a run's page and metrics during the block, and its last page after it, if this is a submitted job.

    Yields:
        A function that shows a status, and keeps it for the page.
    """
    if "RAY_JOB_CONFIG_JSON_ENV_VAR" not in os.environ:
        yield show
        return
    reader = RecordReader(folder)
    private = config.privacy is not None
    given = config.model_dump(mode="json")
    with_digests = cache(lambda: flat_keys(RunFolder(folder.address)))  # a run has them from its first step on
    latest = RunStatus(folder.name, "starting", 0, (), Progress(0, config.max_steps), {})
    has_ended = threading.Event()

    def show_and_keep(status: RunStatus) -> None:
        nonlocal latest
        latest = status
        show(status)

    def publish_page(status: RunStatus, commands: list[str]) -> None:
        keys = None if private else with_digests() if status.progress.step else dict(flatten(given))
        publish(_PAGE, encode(run_data(reader, status, commands, private, given) | {"keys": keys}))

    def keep_publishing() -> None:
        while not has_ended.wait(_INTERVAL):
            publish(_METRICS, _copy_of_metrics(latest.progress.metrics_url))
            with suppress(ZorayError, OSError):  # the run itself reports a store that fails
                publish_page(latest, live_commands(folder.name))
        with suppress(ZorayError, OSError):
            status = stored_status(folder, Outline.of(config))
            publish_page(status, commands_after(folder, status, Outline.of(config)))

    thread = threading.Thread(target=keep_publishing, name="page", daemon=True)
    thread.start()
    try:
        yield show_and_keep
    finally:
        has_ended.set()
        thread.join(_TIMEOUT)


def _copy_of_metrics(url: str) -> bytes:
    """Return the coordinator's metrics, or nothing while there is none."""
    if url:
        with suppress(OSError):
            return direct_http.request("GET", f"{url}?copy", timeout=_TIMEOUT).content
    return b""


class DistantPages:
    """Reads the runs that were submitted to a head. It starts no job.

    Raises:
        ResourceError: The head does not reply.
    """

    def __init__(self, address: str) -> None:
        self._server = JobServer(address)
        self._server.dashboard.retry_seconds = _RETRY_SECONDS
        self._jobs = self._server.runs()
        self._ended: dict[str, Row] = {}

    def load(self, names: Sequence[str]) -> bytes:
        """Return the JSON of these runs, or without names that of the list."""
        if not names:
            pages = (self._page(name, job) for name, job in sorted(self._server.runs().items()))
            return encode({"listing": [page | {"steps": None, "lanes": None} for page in pages]})
        runs = [self._page(name, self._server.run(name)) for name in names]
        keys = [run["keys"] for run in runs]
        return encode({"runs": runs, "differences": differences(keys) if all(keys) else [], "links": BACK})

    def running(self) -> list[str]:
        """Return the names of the runs in progress. While the head does not reply, the last known ones."""
        with suppress(ResourceError):
            self._jobs = self._server.runs()
        return [name for name, job in self._jobs.items() if job["status"] == "RUNNING"]

    async def metrics(self, request: web.Request) -> web.Response:
        """Reply to Prometheus with the latest metrics of the run in `?run=NAME`."""
        job = self._jobs.get(request.query.get("run", ""))
        with suppress(ResourceError):
            if job is not None and (body := await asyncio.to_thread(self._server.published, job, _METRICS)):
                return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})
        raise web.HTTPServiceUnavailable

    def _page(self, name: str, job: Job) -> Row:
        if job["submission_id"] in self._ended:
            return self._ended[job["submission_id"]]
        try:
            page = dict(json.loads(self._server.published(job, _PAGE) or b""))
        except ValueError:
            progress = Progress(0, 0, activity="its job has published no page yet")
            page = summary(RunStatus(name, "starting", 0, (), progress, {})) | {"evaluations": {}, "keys": None}
        commands = page.get("commands", ())
        page["commands"] = [for_remote_user(f"  {command}", self._server.address, job).strip() for command in commands]
        if job["status"] in ENDED and not page["live"]:
            self._ended[job["submission_id"]] = page
        elif job["status"] in ENDED:
            text = for_remote_user(f"its job has left no last page: see `zoray logs {name}`", self._server.address)
            page |= {"state": job["status"].lower(), "live": False, "text": text, "commands": []}
        return page
