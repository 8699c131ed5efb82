"""The coordinator's HTTP server, for Prometheus and for `zoray status`, `scale` and `stop`.

    /metrics, /status                open to everybody
    /scale?replicas=12&memory=...    needs the run's token
    /stop                            needs the run's token

The reply is a `RunStatus` as JSON, from before the change. The token is in the run's folder, in a file that only the
owner of the run can read. A bucket has no token, because all its readers could use it: requests go through its relay.
The server of a local run listens on loopback alone, that of a cluster on all interfaces.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import math
import secrets
import socket
import time
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

import ray
from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from zoray.errors import ConfigError, ResourceError

if TYPE_CHECKING:
    from actors.reporting._controlled import Controlled
    from actors.reporting.status import RunStatus

_PORT_TIMEOUT = 15.0
"""Seconds that a successor waits for the port of the last coordinator."""

_SCRAPE_TIMEOUT = 35.0
"""Seconds from one scrape to the next, at most, of a Prometheus that watches the run."""


class Server:
    """Serves a coordinator in its event loop, from now until `close`.

    Attributes:
        server_port: Port of `listener`.
    """

    def __init__(self, coordinator: Controlled, listener: socket.socket) -> None:
        self.server_port: int = listener.getsockname()[1]
        self._coordinator = coordinator
        self._token = secrets.token_urlsafe()
        coordinator.folder.store.keep_token(self._token)
        self._scraped = asyncio.Event()
        self._last_scrape = -math.inf
        app = web.Application()
        routes = {"/metrics": self._metrics, "/status": self._status, "/scale": self._scale, "/stop": self._stop}
        for path, handler in routes.items():
            app.add_routes([web.get(path, handler, allow_head=False), web.post(path, handler)])
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        self._starting = asyncio.create_task(self._start(listener))

    @property
    def metrics_url(self) -> str:
        """Return the URL for Prometheus. It has an IP address, because a pod's name may resolve nowhere else."""
        return f"http://{ray.util.get_node_ip_address()}:{self.server_port}/metrics"  # type: ignore[no-untyped-call]

    async def wait_for_scrape(self) -> None:
        """Wait until Prometheus has read the metrics once more, if it watches the run."""
        self._scraped.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, self._last_scrape + _SCRAPE_TIMEOUT - time.monotonic())):
                await self._scraped.wait()

    async def close(self) -> None:
        """Finish the requests in progress, and free the port."""
        await self._starting
        await self._runner.cleanup()

    async def _start(self, listener: socket.socket) -> None:
        await self._runner.setup()
        await web.SockSite(self._runner, listener).start()

    async def _metrics(self, request: web.Request) -> web.Response:
        self._last_scrape = time.monotonic()
        self._scraped.set()
        body = generate_latest(self._coordinator.exporter.registry)
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _status(self, request: web.Request) -> web.Response:
        return web.json_response(_as_dict(self._coordinator.status()))

    async def _scale(self, request: web.Request) -> web.Response:
        self._require_token(request)
        before = await self._status(request)
        try:
            replicas = int(request.query["replicas"])
        except (KeyError, ValueError):
            raise web.HTTPBadRequest(text="Give the number of replicas, as in /scale?replicas=12.") from None
        try:
            self._coordinator.scale(replicas, request.query.get("memory"))
        except ConfigError as error:
            raise web.HTTPBadRequest(text=str(error)) from None
        return before

    async def _stop(self, request: web.Request) -> web.Response:
        self._require_token(request)
        before = await self._status(request)
        self._coordinator.stop()
        return before

    def _require_token(self, request: web.Request) -> None:
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if not secrets.compare_digest(given, f"Bearer {self._token}".encode()):
            raise web.HTTPForbidden


def serve(coordinator: Controlled, port: int) -> Server:
    """Start a server on a port, or on any free one (0). Call it in the coordinator's event loop.

    Raises:
        ResourceError: The port is taken.
    """
    try:
        listener = socket.create_server((_interface(), port))
    except OSError as error:
        if error.errno not in (errno.EADDRINUSE, errno.EACCES):
            raise
        raise ResourceError(
            f"Port {port} is {'already in use' if error.errno == errno.EADDRINUSE else 'not allowed'}.",
            where="metrics_port",
            advice="choose another port, or 0 for any free one",
        ) from error
    return Server(coordinator, listener)


async def serve_in_place(coordinator: Controlled, port: int, wait: bool) -> Server:
    """Start a server on the port of the last coordinator, or else on any free one.

    Args:
        wait: Whether to wait for the port. A frozen process has it until Ray has killed it.
    """
    deadline = time.monotonic() + (_PORT_TIMEOUT if wait else 0.0)
    while True:
        with suppress(ResourceError):
            return serve(coordinator, port)
        if time.monotonic() >= deadline:
            return serve(coordinator, 0)
        await asyncio.sleep(0.1)


def _as_dict(status: RunStatus) -> dict[str, object]:
    return asdict(status)


def _interface() -> str:
    """Return where to listen: on loopback if Ray does, else everywhere, for Prometheus and for other machines."""
    address = str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
    try:
        return address if ipaddress.IPv4Address(address).is_loopback else ""
    except ValueError:  # a node may go by its name
        return ""
