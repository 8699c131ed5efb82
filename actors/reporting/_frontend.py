"""How other processes see and steer a coordinator: by the run's state and log, over HTTP, and through a relay."""

from __future__ import annotations

import os
import socket
from datetime import UTC, datetime
from urllib.parse import urlsplit

import ray

from actors.reporting._controlled import Controlled
from actors.reporting.server import Server, serve, serve_in_place
from zoray._core.ledger.header import shares_forwards
from zoray._core.ledger.log import Ledger
from zoray._core.store.base import Relay, Request
from zoray._core.transport.records import HandshakeReply
from zoray.errors import ConfigError


class Frontend:
    """The outside of one coordinator. Only its event loop may call `serve`, `start_relay` and the relay."""

    def __init__(self, coordinator: Controlled) -> None:
        self.relay = Relay()
        self._coordinator = coordinator
        self._server: Server | None = None
        self._url = ""

    async def serve(self, last_url: str) -> None:
        """Start the HTTP server, and write its URL into the state. A successor keeps the last port if it can."""
        term = self._coordinator.term
        port = self._coordinator.config.metrics_port
        term.check()  # the server writes a new token
        if term.is_takeover:
            self._server = await serve_in_place(self._coordinator, port or urlsplit(last_url).port or 0, wait=port > 0)
        else:
            self._server = serve(self._coordinator, port)
        if port not in (0, actual := self._server.server_port):
            self._coordinator.journal.warn(f"port {port} is still in use: metrics are on port {actual}")
        self._url = self._server.metrics_url
        self.write_state("starting", metrics_url=self._url)

    def start_relay(self) -> None:
        """Begin to serve the users who reach the run's store, and not its cluster."""
        self.relay = self._coordinator.folder.store.relay(self._coordinator.status, self._carry_out)

    def announce(self, ledger: Ledger, first: HandshakeReply, replicas: int, resume: bool) -> None:
        """Say in the log, the metrics and the state that training begins."""
        config = self._coordinator.config
        journal = self._coordinator.journal
        # With a linear probe, only the first step reads text, and no rate can be given.
        examples = 0 if config.trainable_rule.is_linear_probe else config.plan.examples
        tokens = examples * first.tokens_per_example
        journal.begin(ledger.next_step, self._url, tokens, first.weights, first.trainable, first.eval_digest)
        journal.ledger = ledger
        journal.warn(*ledger.warnings)
        self.warn_of_idle_replicas(replicas)
        if self._coordinator.term.is_takeover:
            journal.say(f"taken over on {socket.gethostname()} at step {ledger.next_step}")
        else:
            journal.say(f"{'resumed' if resume else 'started'} at step {ledger.next_step}")
            # If they cannot, the replica has warned of it.
            if shares_forwards(ledger.header) and not config.engine_rule.is_external:
                journal.say("self-check on the first batch: all directions of a pass can share one forward")
        self.write_state("running", metrics_url=self._url)

    def warn_of_idle_replicas(self, replicas: int) -> None:
        config = self._coordinator.config
        if replicas > (passes := len(config.passes)):
            text = f"at most {passes} of {replicas} replicas work at a time, one on each pass"
            self._coordinator.journal.warn(f"{text}; in a new run, {config.plan.more_passes}")

    def write_state(self, state: str, **more: object) -> None:
        """Tell other processes who runs this run and where, or how it ended."""
        term = self._coordinator.term
        term.check()
        writer = {
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "node": ray.get_runtime_context().get_node_id(),
            "epoch": term.epoch,
        }
        now = datetime.now(UTC).isoformat(timespec="seconds")
        trainable = self._coordinator.journal.progress.trainable
        self._coordinator.folder.write_state({"state": state, "at": now, **writer, "trainable": trainable, **more})

    async def export_failure(self, reason: str) -> None:
        """Let Prometheus see that the run has failed, before the metrics end with this process."""
        if self._server is not None and self._coordinator.term.holds():
            self._coordinator.exporter.failed(reason)
            await self._server.wait_for_scrape()

    async def close_server(self) -> None:
        if self._server is not None:
            await self._server.close()

    def _carry_out(self, request: Request) -> None:
        try:
            if request["path"] == "/stop":
                self._coordinator.stop()
            else:
                self._coordinator.scale(request["replicas"], request.get("memory"))
        except ConfigError as error:
            self._coordinator.journal.warn(f"the run is not scaled: {error.what}")
