"""Look at a run in progress, scale it or stop it, from another process.

Example::

    run = control.Run("sst2-7f3a")
    run.scale(12)
    print(run.status().progress.step)
"""

from __future__ import annotations

import secrets
import socket
import time
from dataclasses import replace
from http.client import HTTPException
from typing import TYPE_CHECKING
from urllib.parse import urlencode, urlsplit
from urllib.request import ProxyHandler, Request, build_opener

from launch.runtime._scheduled import how_to_continue
from launch.summary import in_progress, summarize
from zoray._core.runs import RunFolder
from zoray._core.store.bucket import BucketStore
from zoray._core.store.manifest import Manifests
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
        run: is its name, the path of its folder, or its address in a bucket.
        output_dir: is the folder of the runs.

    Raises:
        RunError: there is no such run.
    """

    def __init__(self, run: str, output_dir: str = "runs") -> None:
        self.folder = RunFolder.find(run, output_dir)

    def status(self) -> RunStatus:
        """Return where the run is, and its replicas.

        Raises:
            RunError: it is not in progress.
            ResourceError: its coordinator does not reply.
        """
        return self._ask("/status")

    def scale(self, replicas: int, memory: str | None = None) -> RunStatus:
        """Change the number of replicas while the run goes on. Return the status before.

        Args:
            replicas: is the new number.
            memory: is the section `memory` for replicas that start from now on, as YAML.

        Raises:
            ConfigError: an argument is invalid.
            RunError, ResourceError: as `status`.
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
            RunError, ResourceError: as `status`.
        """
        self._ask("/stop")

    def _ask(self, path: str, **query: object) -> RunStatus:
        """Ask the coordinator. While one takes over from another, ask again."""
        if isinstance(self.folder.store, BucketStore):
            return self._ask_bucket(self.folder.store.manifests, path, query)
        deadline = time.monotonic() + _TIMEOUT
        while True:
            state = self.folder.read_state()
            if "metrics_url" not in state:
                raise self._unavailable("it is just starting")
            url = f"{state['metrics_url'].removesuffix('/metrics')}{path}?{urlencode(query)}"
            if urlsplit(url).hostname == "127.0.0.1" and state.get("host") != socket.gethostname():
                raise self._unavailable(f"it listens only on its own machine, {state.get('host')}")
            try:
                return self._request(url, with_token=path != "/status")
            except PermissionError as error:
                what = f"Only the owner of {self.folder.name} can change it."
                raise RunError(what, where=str(self.folder.token_path)) from error
            except (OSError, HTTPException) as error:
                if time.monotonic() > deadline or not in_progress(self.folder):
                    raise self._unavailable(str(getattr(error, "reason", error))) from error
            time.sleep(_RETRY_SECONDS)

    def _ask_bucket(self, manifests: Manifests, path: str, query: dict[str, object]) -> RunStatus:
        """Read the status in the manifest, and leave a request there for `actors.reporting._relay`."""
        from pydantic import TypeAdapter

        from actors.reporting.status import RunStatus

        deadline = time.monotonic() + _TIMEOUT
        while (status := manifests.current().status) is None and in_progress(self.folder):
            if time.monotonic() > deadline:
                break
            time.sleep(_RETRY_SECONDS)
        if status is None or not in_progress(self.folder):
            raise self._unavailable("it is just starting")
        if path != "/status":
            request = {"path": path, "token": secrets.token_hex(4), **query}
            manifests.update(lambda manifest: replace(manifest, requests=(*manifest.requests, request)))
        return TypeAdapter(RunStatus).validate_json(status)

    def _request(self, url: str, with_token: bool) -> RunStatus:
        from pydantic import TypeAdapter

        from actors.reporting.status import RunStatus

        headers = {"Authorization": f"Bearer {self.folder.token_path.read_text()}"} if with_token else {}
        # An HTTP proxy would not find the machines of a cluster.
        with build_opener(ProxyHandler({})).open(Request(url, headers=headers), timeout=_REQUEST_TIMEOUT) as response:
            return TypeAdapter(RunStatus).validate_json(response.read())

    def _unavailable(self, reason: str) -> ZorayError:
        """Return the error for a coordinator that cannot be asked: its run has ended, or there is another `reason`."""
        if in_progress(self.folder):
            what = f"The coordinator of {self.folder.name} does not answer: {reason}."
            return ResourceError(what, where=self.folder.store.log_place, advice="try again in a moment")
        summary = summarize(self.folder)
        advice = "" if summary.state == "done" else how_to_continue(self.folder)
        return RunError(f"{summary.name} is not in progress: {summary.text}.", where=summary.path, advice=advice)
