"""Sends requests to the coordinator of a run in progress, through the run's store."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence

from pydantic import TypeAdapter

from actors.coordinator.supervision.kubernetes_job import how_to_continue
from actors.metrics.status import RunStatus
from launch.stored.summary import stored_status
from zoray.errors import ResourceError, RunError, ZorayError
from zoray.ledger.store.base import NoReply, Request
from zoray.run.folder import RunFolder

_TIMEOUT = 30.0
"""Seconds for a reply, which leave time for a takeover."""

_REQUEST_TIMEOUT = 15.0
"""Seconds for the reply of one coordinator."""

_RETRY_SECONDS = 0.2


class RunClient:
    """Each method raises a `RunError` if the run is not in progress, and a `ResourceError` if there is no reply."""

    def __init__(self, run: str, output_dir: str = "runs") -> None:
        self.folder = RunFolder.find(run, output_dir)

    def status(self) -> RunStatus:
        """Return where the run is, and its replicas."""
        return self._ask("/status")

    def scale(self, replicas: int, memory: str | None = None, grow: bool | None = None) -> RunStatus:
        """Check and send a request as `zoray.Run.scale` describes it. Return the status before."""
        from actors.membership.rebalancing import check_target
        from actors.storage.scaling import with_growth
        from zoray.run_file.load import with_memory

        check_target(replicas)
        query: dict[str, object] = {"replicas": replicas}
        if memory is not None:
            with_memory(self.folder.config(), memory)
            query["memory"] = memory
        if grow is not None:
            with_growth(self.folder.config(), grow)
            query["grow"] = grow
        return self._ask("/scale", **query)

    def choose_machines(self, exclude: Sequence[str], admit: Sequence[str]) -> None:
        """Check and send a request to keep replicas off some machines, and to admit others again."""
        from actors.storage.scaling import check_machines

        status = json.loads(self._request({"path": "/status"}))
        check_machines(exclude, admit, status["machines"] | status.get("gpus", {}))
        self._ask("/machines", exclude=",".join(exclude), admit=",".join(admit))

    def stop(self) -> None:
        """Ask the run to end at its last committed step."""
        self._ask("/stop")

    def _ask(self, path: str, **query: object) -> RunStatus:
        return TypeAdapter(RunStatus).validate_json(self._request({"path": path, **query}))

    def _request(self, request: Request) -> bytes:
        """Return the coordinator's reply. While one starts, or takes over from another, ask again."""
        store = self.folder.store
        deadline = time.monotonic() + _TIMEOUT
        while True:
            try:
                return store.ask(request, _REQUEST_TIMEOUT)
            except NoReply as error:
                # A job that resumes a run has its lock, but only its coordinator replaces the state of the last end.
                has_job = store.in_progress() if request["path"] == "/status" else store.owner() is not None
                if not error.retry or time.monotonic() > deadline or not has_job:
                    raise self._unavailable(str(error)) from error
            time.sleep(_RETRY_SECONDS)

    def _unavailable(self, reason: str) -> ZorayError:
        """Return the error for a coordinator that cannot be asked: its run has ended, or there is another `reason`."""
        if self.folder.store.in_progress():
            what = f"The coordinator of {self.folder.name} does not answer: {reason}."
            return ResourceError(what, where=self.folder.store.log_place, advice="try again in a moment")
        status = stored_status(self.folder)
        advice = "" if status.state == "done" else how_to_continue(self.folder)
        return RunError(f"{status.run} is not in progress: {status.text}.", where=self.folder.address, advice=advice)
