"""A run's status as a file among Ray's logs. The dashboard serves it, so `zoray status --address` needs no job."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from pydantic import TypeAdapter
from pydantic_core import to_json

from actors._internal.reporting.status import RunStatus
from launch._internal.jobs.job_client import Job, JobServer


def publishing(show: Callable[[RunStatus], None]) -> Callable[[RunStatus], None]:
    """Return a function that shows a status, and writes it for `fetch`. This process must be connected to Ray."""
    import ray

    from actors._internal.cluster.ray_private import logs_folder

    name = _file_name(ray.get_runtime_context().get_job_id())

    def publish(status: RunStatus) -> None:
        show(status)
        # A driver on Ray Client has no node. Without the file, `zoray status` starts a job on the head.
        with suppress(OSError, AttributeError):
            temporary = Path(logs_folder(), f"{name}.tmp")
            temporary.write_bytes(to_json(status) + b"\n")
            temporary.replace(temporary.with_name(name))

    return publish


def fetch(server: JobServer, job: Job) -> RunStatus | None:
    """Return the latest status of a job's run, or None if it has published none."""
    if job["status"] != "RUNNING" or not job.get("job_id"):
        return None
    query = urlencode({"node_id": job["driver_node_id"], "filename": _file_name(job["job_id"]), "lines": -1})
    request = Request(f"{server.address}/api/v0/logs/file?{query}", headers=server.headers)
    with suppress(OSError, ValueError, HTTPException), urlopen(request, timeout=10) as response:
        return TypeAdapter(RunStatus).validate_json(response.read())
    return None


def _file_name(job_id: str) -> str:
    return f"zoray-status-{job_id}.json"
