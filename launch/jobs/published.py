"""What a run's job puts among Ray's logs. The dashboard serves those files, so reading them needs no job."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

from pydantic_core import to_json

from actors.metrics.status import RunStatus
from actors.storage.run_log import LogLine, LogReader
from zoray.run.folder import RunFolder

STATUS = "status.json"
FOLDER = "folder.txt"
LOG = "log.json"
"""The latest lines of the run's log, each with its number. It is a JSON list whose last lines can be read alone."""

NOT_LEADING = "not-leading.txt"
"""Exists once the job has stopped leading its run. It may go on as a guest."""

_LOG_LINES = 100


def file_name(name: str, job_id: str) -> str:
    """Return what a job's file is called among Ray's logs."""
    stem, suffix = os.path.splitext(name)
    return f"zoray-{stem}-{job_id}{suffix}"


def publish(name: str, content: bytes) -> None:
    """Write a file for `JobServer.published`. This process must be connected to Ray."""
    import ray

    from actors.cluster.ray_private import logs_folder

    # A driver on Ray Client has no node. Without the files, `zoray status` starts a job on the head.
    with suppress(OSError, AttributeError):
        path = Path(logs_folder(), file_name(name, ray.get_runtime_context().get_job_id()))
        temporary = path.with_suffix(".tmp")
        temporary.write_bytes(content)
        temporary.replace(path)


def publishing(show: Callable[[RunStatus], None], folder: RunFolder) -> Callable[[RunStatus], None]:
    """Publish where a run is. Return a function that shows a status, and publishes it with the run's log."""
    publish(FOLDER, os.fsencode(folder.address))
    log = LogReader(folder)
    numbers = count()
    recent = deque[tuple[int, LogLine]](maxlen=_LOG_LINES)

    def show_and_publish(status: RunStatus) -> None:
        show(status)
        if lines := log.new_lines():
            recent.extend((next(numbers), line) for line in lines)
            publish(LOG, b"[" + b"\n,".join(map(to_json, recent)) + b"\n]\n")
        publish(STATUS, to_json(status) + b"\n")

    return show_and_publish
