"""Does through a run's manifest what `server` does over HTTP, for users who reach the bucket and not the cluster."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict, replace
from typing import Any

from actors.reporting.server import _Coordinator
from zoray._core.store.manifest import Manifest, Manifests
from zoray.errors import ConfigError

_INTERVAL = 0.25


class Relay:
    """Puts the coordinator's status into each manifest, and carries out the requests in them. It costs no request."""

    def __init__(self, coordinator: _Coordinator, manifests: Manifests) -> None:
        self._coordinator = coordinator
        self._manifests = manifests
        self.note_status()
        manifests.before_write = self._with_status
        self._task = asyncio.create_task(self._run())

    def note_status(self) -> None:
        """Take the status for the next manifest. Only the event loop may ask the coordinator."""
        self._status = self._coordinator.status()

    def close(self) -> None:
        """Carry out no more requests."""
        self._task.cancel()

    def _with_status(self, manifest: Manifest) -> Manifest:
        return replace(manifest, status=json.dumps(asdict(self._status)))

    async def _run(self) -> None:
        while self._manifests.is_held:
            for request in self._manifests.current().requests:
                self._carry_out(request)
            self.note_status()
            await asyncio.sleep(_INTERVAL)

    def _carry_out(self, request: dict[str, Any]) -> None:
        def without_it(manifest: Manifest) -> Manifest:
            return replace(manifest, requests=tuple(other for other in manifest.requests if other != request))

        self._manifests.change(without_it)
        try:
            if request["path"] == "/stop":
                self._coordinator.stop()
            else:
                self._coordinator.scale(request["replicas"], request.get("memory"))
        except ConfigError as error:
            self._coordinator.journal.warn(f"the run is not scaled: {error.what}")
