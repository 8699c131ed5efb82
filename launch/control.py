"""Look at a run in progress, scale it or stop it, from another process.

Example::

    run = control.Run("sst2-7f3a")
    run.scale(12)
    print(run.status().progress.step)
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from launch.runtime._scheduled import how_to_continue
from launch.summary import in_progress, summarize
from zoray._core.runs import RunFolder
from zoray._core.store.base import NoReply
from zoray.errors import ResourceError, RunError, ZorayError

if TYPE_CHECKING:
    from actors.reporting.status import RunStatus

_TIMEOUT = 30.0
"""Seconds for a reply, which leave time for a takeover."""

_REQUEST_TIMEOUT = 15.0
"""Seconds for the reply of one coordinator."""

_RETRY_SECONDS = 0.2


class Run:
    """A run whose folder this machine can read. Its coordinator may be on another machine.

    A run in a bucket is reached through that alone. It sees a request with its next step, or within 10 seconds.

    Args:
        run: Its name, the path of its folder, or its address in a bucket.
        output_dir: Folder of the runs.

    Raises:
        RunError: There is no such run.
    """

    def __init__(self, run: str, output_dir: str = "runs") -> None:
        self.folder = RunFolder.find(run, output_dir)

    def status(self) -> RunStatus:
        """Return where the run is, and its replicas.

        Raises:
            RunError: It is not in progress.
            ResourceError: Its coordinator does not reply.
        """
        return self._ask("/status")

    def scale(self, replicas: int, memory: str | None = None) -> RunStatus:
        """Change the number of replicas while the run goes on. Return the status before.

        Args:
            memory: The section `memory` for replicas that start from now on, as YAML.

        Raises:
            ConfigError: An argument is invalid.
            RunError, ResourceError: As in `status`.
        """
        from zoray._core.config.load import with_memory
        from zoray._core.protocol.membership import check_target

        check_target(replicas)
        if memory is None:
            return self._ask("/scale", replicas=replicas)
        with_memory(self.folder.config(), memory)
        return self._ask("/scale", replicas=replicas, memory=memory)

    def stop(self) -> None:
        """End the run at its last committed step; called twice, without comparing weights. It can be resumed.

        Raises:
            RunError, ResourceError: As in `status`.
        """
        self._ask("/stop")

    def _ask(self, path: str, **query: object) -> RunStatus:
        """Ask the coordinator. While one takes over from another, ask again."""
        from pydantic import TypeAdapter

        from actors.reporting.status import RunStatus

        deadline = time.monotonic() + _TIMEOUT
        while True:
            try:
                reply = self.folder.store.ask({"path": path, **query}, _REQUEST_TIMEOUT)
                return TypeAdapter(RunStatus).validate_json(reply)
            except NoReply as error:
                if not error.retry or time.monotonic() > deadline or not in_progress(self.folder):
                    raise self._unavailable(str(error)) from error
            time.sleep(_RETRY_SECONDS)

    def _unavailable(self, reason: str) -> ZorayError:
        """Return the error for a coordinator that cannot be asked: its run has ended, or there is another `reason`."""
        if in_progress(self.folder):
            what = f"The coordinator of {self.folder.name} does not answer: {reason}."
            return ResourceError(what, where=self.folder.store.log_place, advice="try again in a moment")
        summary = summarize(self.folder)
        advice = "" if summary.state == "done" else how_to_continue(self.folder)
        return RunError(f"{summary.name} is not in progress: {summary.text}.", where=summary.path, advice=advice)
