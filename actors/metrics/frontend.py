"""How other processes see and steer a coordinator: by the run's state and log, over HTTP, and through a relay.

The HTTP server is for browsers, for Prometheus and for `zoray status`, `scale` and `stop`:

    /metrics                                   open to everybody
    /PAGE_TOKEN/                               the run's page, with page.json, plotly.js and status below it
    /status                                    needs the page's token or the run's
    /scale?replicas=12&memory=...&grow=true    needs the run's token
    /machines?exclude=w1,w2&admit=w3           needs the run's token
    /stop                                      needs the run's token

The last four reply with a `RunStatus` as JSON, from before the change.

The page's token is in the run's state and log: whoever can read the run may see its page. The run's token is in a file
that only the owner of the run can read. A bucket has none, because all its readers could use it: requests go through
its relay.
The server of a local run listens on loopback alone, that of a cluster on all interfaces.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import secrets
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Protocol
from urllib.parse import urlsplit

import ray
from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from actors.membership.roster import Membership
from actors.metrics.class_tables import describe_new_head
from actors.metrics.exporter import Exporter
from actors.metrics.gpu_metrics import read_gpus
from actors.metrics.journal import Journal
from actors.metrics.page.data import encode, live_commands, run_data
from actors.metrics.page.site import Site, require_token
from actors.metrics.public import public_status
from actors.metrics.record import RecordReader
from actors.metrics.scrapes import Scrapes
from actors.metrics.status import RunStatus
from actors.metrics.waiting import Delay
from actors.protocol.messages import Finish
from actors.protocol.state import State
from actors.storage.scaling import idle_warning
from actors.transport.records import HandshakeReply
from zoray.errors import ConfigError, ResourceError
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import Request
from zoray.ledger.store.lock import Term
from zoray.run.class_report import ClassReporter
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.schema.batch_schedule import Grow
from zoray.system import strict_json
from zoray.system.release import __version__

_PORT_TIMEOUT = 15.0
"""Seconds that a successor waits for the port of the last coordinator."""

_SAMPLE_INTERVAL = 0.1
"""Seconds between two looks at what the machines do."""

_GPU_INTERVAL = 15.0

_OF_PROMETHEUS = "X-Prometheus-Scrape-Timeout-Seconds"
"""A header of Prometheus' requests. A browser or curl does not come again, so no successful run waits for it."""

_FLAGS = {"true": True, "false": False}


class _Fleet(Protocol):
    members: Membership


class Controlled(Protocol):
    """The part of `actors.coordinator.coordinator.Coordinator` that this module uses."""

    folder: RunFolder
    term: Term
    exporter: Exporter
    journal: Journal

    @property
    def config(self) -> RunConfig: ...

    @property
    def grow(self) -> Grow | None: ...

    @property
    def state(self) -> State | None: ...

    @property
    def fleet(self) -> _Fleet: ...

    def status(self) -> RunStatus: ...

    def scale(self, target: int, memory: str | None = None, grow: bool | None = None) -> RunStatus: ...

    def choose_machines(self, exclude: Sequence[str] = (), admit: Sequence[str] = ()) -> None: ...

    def stop(self) -> None: ...


class Frontend:
    """The outside of one coordinator. Only its event loop may call `serve`, `start_relay` and `stop_relay`."""

    def __init__(self, coordinator: Controlled) -> None:
        self._coordinator = coordinator
        self._server: Server | None = None
        self._relay: asyncio.Task[None] | None = None
        self._watchers: list[asyncio.Task[None]] = []
        self._is_ending = False
        self._url = ""

    async def serve(self, last_url: str) -> None:
        """Start the HTTP server, and write its URL into the state. A successor keeps the address if it can."""
        term = self._coordinator.term
        port = self._coordinator.config.metrics_port
        journal = self._coordinator.journal
        if self._coordinator.config.privacy is None:  # the times of events and the load of GPUs would tell of steps
            adopted = [replica.name for replica in self._coordinator.status().replicas if replica.state != "leaving"]
            await self._coordinator.folder.store.off_loop(journal.begin_timeline, term, adopted)
            if self._coordinator.config.gpus_per_replica:
                self._watchers.append(asyncio.create_task(self._watch_gpus()))
        self._watchers.append(asyncio.create_task(self._watch_machines()))
        term.check()  # the server writes a new token
        token = secrets.token_hex(16)
        if term.is_takeover:
            token = self._coordinator.folder.read_state().get("page_token", token)
            last_port = port or urlsplit(last_url).port or 0
            self._server = await serve_in_place(self._coordinator, last_port, token, wait=port > 0)
        else:
            self._server = serve(self._coordinator, port, token)
        if port not in (0, actual := self._server.server_port):
            journal.warn(f"port {port} is still in use: metrics are on port {actual}")
        self._url = self._server.metrics_url
        journal.progress = replace(journal.progress, page_token=token)
        journal.serving(self._url)
        self.write_state("starting", metrics_url=self._url, page_token=token)

    def start_relay(self) -> None:
        """Begin to serve the users who reach the run's store, and not its cluster."""
        store = self._coordinator.folder.store
        store.note_status(self._coordinator.status)
        self._relay = asyncio.create_task(store.relay(self._coordinator.status, self._carry_out))

    def stop_relay(self) -> None:
        if self._relay is not None:
            self._relay.cancel()

    def announce(self, ledger: Ledger, first: HandshakeReply, replicas: int, resume: bool) -> None:
        """Say in the log, the metrics and the state that training begins."""
        config = self._coordinator.config
        journal = self._coordinator.journal
        # With a linear probe, only the first step reads text, and no rate can be given.
        examples = 0 if config.trainable_rule.is_linear_probe else config.plan.examples
        tokens = examples * first.tokens_per_example
        journal.ledger = ledger
        journal.metric_names = config.task.metric_names
        journal.is_continued = bool(config.from_run or config.from_adapter)
        journal.classes = ClassReporter.of(config, ledger.header)
        if (new_head := ledger.header.get("new_head")) is not None:
            journal.probe_rows = new_head["rows"]
            if not ledger.next_step:
                journal.say(describe_new_head(ledger.header["labels"]["num_labels"] or 0, new_head))
        delay = Delay.of(config)
        rows = 0 if config.hides_data else first.rows
        journal.begin(
            ledger.next_step, self._url, tokens, first.weights, first.trainable, first.eval_digest, delay, rows
        )
        journal.warn(*ledger.warnings)
        self.warn_of_idle_replicas(replicas, ledger.next_step)
        if guest := self._coordinator.term.guest:
            journal.say(f"the run is taken over by guest {guest} at step {ledger.next_step}")
        elif self._coordinator.term.is_takeover:
            journal.say(f"a new coordinator has taken over on {socket.gethostname()} at step {ledger.next_step}")
        else:
            journal.say(f"{'resumed' if resume else 'started'} at step {ledger.next_step}")
            # If they cannot, the replica has warned of it.
            if ledger.header["identity"]["proof"].get("by_row") and not config.engine_rule.is_external:
                journal.say("self-check passed: this model can run several SPSA directions in one forward pass")
        self.write_state("running", metrics_url=self._url, page_token=journal.progress.page_token)

    def warn_of_idle_replicas(self, replicas: int, step: int) -> None:
        config = self._coordinator.config.model_copy(update={"grow": self._coordinator.grow})
        if text := idle_warning(config, replicas, step):
            self._coordinator.journal.warn(text)

    def write_state(self, state: str, **more: object) -> None:
        """Tell other processes who runs this run and where, or how it ended."""
        term = self._coordinator.term
        term.check()
        writer = {
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "node": ray.get_runtime_context().get_node_id(),
            "job": term.job,
            "epoch": term.epoch,
            "version": __version__,
        }
        if term.guest:
            writer["guest"] = term.guest
        now = datetime.now(UTC).isoformat(timespec="seconds")
        journal = self._coordinator.journal
        sizes = {"trainable": journal.progress.trainable, "training_examples": journal.train_size}
        self._coordinator.folder.write_state({"state": state, "at": now, **writer, **sizes, **more})

    async def export_failure(self, reason: str) -> None:
        """Let Prometheus see that the run has failed, before the metrics end with this process."""
        if self._server is not None and self._coordinator.term.holds():
            self._coordinator.exporter.failed(reason)
            await self._server.scrapes.wait_for_next(only_prometheus=False)

    async def export_end(self, finish: Finish) -> None:
        """Let Prometheus see how the run has ended, and its last values, before the metrics end with this process."""
        self._is_ending = True
        if finish.reason not in ("done", "stopped"):
            await self.export_failure("reward" if finish.lacks_rewards else finish.reason)
        elif self._server is not None and self._coordinator.term.holds():
            self._coordinator.exporter.ended(finish.reason)
            self._sample()
            await self._server.scrapes.wait_for_next(only_prometheus=True)

    def note_stop(self) -> None:
        """Note a request to stop. If the run is ending already, it then waits for no scrape."""
        if self._is_ending and self._server is not None:
            self._server.scrapes.give_up()
        self._is_ending = True

    async def close_server(self) -> None:
        for task in self._watchers:
            task.cancel()
        if self._server is not None:
            await self._server.close()

    def _sample(self) -> None:
        members = self._coordinator.fleet.members
        account = self._coordinator.journal.machine_time
        account.sample(members, self._coordinator.state, time.monotonic())
        self._coordinator.exporter.count_machine_time(account.seconds)
        self._coordinator.exporter.count_replicas(members)

    async def _watch_machines(self) -> None:
        while True:
            self._sample()
            await asyncio.sleep(_SAMPLE_INTERVAL)

    async def _watch_gpus(self) -> None:
        while True:
            await asyncio.sleep(_GPU_INTERVAL)
            nodes = {node for place in self._coordinator.fleet.members.replicas.values() for node in place.nodes}
            self._coordinator.exporter.gpus_read(await read_gpus(nodes))

    def _carry_out(self, request: Request) -> None:
        try:
            if request["path"] == "/stop":
                self._coordinator.stop()
            elif request["path"] == "/machines":
                self._coordinator.choose_machines(*_machines_in(request))
            else:
                self._coordinator.scale(request["replicas"], request.get("memory"), request.get("grow"))
        except ConfigError as error:
            self._coordinator.journal.warn(f"the run is not scaled: {error.what}")


def _machines_in(query: Mapping[str, str]) -> list[list[str]]:
    """Return the names to exclude, and those to admit."""
    return [query[key].split(",") if query.get(key) else [] for key in ("exclude", "admit")]


class Server:
    """Serves a coordinator in its event loop, from now until `close`."""

    def __init__(self, coordinator: Controlled, listener: socket.socket, page_token: str) -> None:
        self.server_port: int = listener.getsockname()[1]
        self._coordinator = coordinator
        self._page_token = page_token
        self._token = secrets.token_urlsafe()
        coordinator.folder.store.keep_token(self._token)
        self.scrapes = Scrapes()
        self._reader = RecordReader(coordinator.folder)
        app = web.Application()
        routes = {
            "/metrics": self._metrics,
            "/status": self._status,
            "/{token}/status": self._status,
            "/scale": self._scale,
            "/machines": self._machines,
            "/stop": self._stop,
        }
        for path, handler in routes.items():
            app.add_routes([web.get(path, handler, allow_head=False), web.post(path, handler)])
        app.add_routes(Site(self._page, page_token).routes())
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        self._starting = asyncio.create_task(self._start(listener))

    @property
    def metrics_url(self) -> str:
        """Return the URL for Prometheus. It has an IP address, because a pod's name may resolve nowhere else."""
        return f"http://{ray.util.get_node_ip_address()}:{self.server_port}/metrics"  # type: ignore[no-untyped-call]

    async def close(self) -> None:
        """Finish the requests in progress, and free the port."""
        await self._starting
        await self._runner.cleanup()

    async def _start(self, listener: socket.socket) -> None:
        await self._runner.setup()
        await web.SockSite(self._runner, listener).start()

    async def _page(self, runs: tuple[str, ...]) -> bytes:
        """Return the data of this run's page. The tables are read in a thread, so that no step waits for the store."""
        status = self._coordinator.status()
        private = status.progress.hides_times
        address = os.environ.get("ZORAY_USER_ADDRESS")  # `zoray submit` gives it to the job
        commands = live_commands(status.run if private or address else self._coordinator.folder.reference, address)
        config = self._coordinator.config.model_dump(mode="json")
        run = await asyncio.to_thread(run_data, self._reader, status, commands, private, config)
        return encode({"runs": [run], "links": {"Metrics": "../metrics", "Status": "status"}})

    async def _metrics(self, request: web.Request) -> web.Response:
        if "copy" not in request.query:  # the job's own copy is not a scrape that the run's end waits for
            self.scrapes.add(request.remote or "", is_prometheus=_OF_PROMETHEUS in request.headers)
        body = generate_latest(self._coordinator.exporter.registry)
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _status(self, request: web.Request) -> web.Response:
        require_token(request.match_info.get("token") or _bearer(request), self._page_token, self._token)
        return web.json_response(asdict(public_status(self._coordinator.status())), dumps=strict_json.dumps_exactly)

    async def _scale(self, request: web.Request) -> web.Response:
        require_token(_bearer(request), self._token)
        before = await self._status(request)
        try:
            replicas = int(request.query["replicas"])
        except (KeyError, ValueError):
            raise web.HTTPBadRequest(text="Give the number of replicas, as in /scale?replicas=12.") from None
        try:
            options = {"grow": _FLAGS[request.query["grow"].lower()]} if "grow" in request.query else {}
        except KeyError:
            raise web.HTTPBadRequest(text="Give grow as true or false, as in /scale?replicas=12&grow=true.") from None
        try:
            self._coordinator.scale(replicas, request.query.get("memory"), **options)
        except ConfigError as error:
            raise web.HTTPBadRequest(text=str(error)) from None
        return before

    async def _machines(self, request: web.Request) -> web.Response:
        require_token(_bearer(request), self._token)
        before = await self._status(request)
        try:
            self._coordinator.choose_machines(*_machines_in(request.query))
        except ConfigError as error:
            raise web.HTTPBadRequest(text=str(error)) from None
        return before

    async def _stop(self, request: web.Request) -> web.Response:
        require_token(_bearer(request), self._token)
        before = await self._status(request)
        self._coordinator.stop()
        return before


def _bearer(request: web.Request) -> str:
    return request.headers.get("Authorization", "").removeprefix("Bearer ")


def serve(coordinator: Controlled, port: int, page_token: str) -> Server:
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
    return Server(coordinator, listener, page_token)


async def serve_in_place(coordinator: Controlled, port: int, page_token: str, wait: bool) -> Server:
    """Start a server on the port of the last coordinator, or else on any free one.

    Args:
        wait: Whether to wait for the port. A frozen process has it until Ray has killed it.
    """
    deadline = time.monotonic() + (_PORT_TIMEOUT if wait else 0.0)
    while True:
        with suppress(ResourceError):
            return serve(coordinator, port, page_token)
        if time.monotonic() >= deadline:
            return serve(coordinator, 0, page_token)
        await asyncio.sleep(0.1)


def _interface() -> str:
    """Return where to listen: on loopback if Ray does, else everywhere, for Prometheus and for other machines."""
    address = str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
    try:
        return address if ipaddress.IPv4Address(address).is_loopback else ""
    except ValueError:  # a node may go by its name
        return ""
