"""Notices within seconds that a machine has fallen silent. Ray's own health check takes about a minute.

A preempted machine closes no connection, so only a question can show that it is gone. The coordinator sends each raylet
gRPC's standard health check, as Ray's head does. That needs no process of ours on the machine, and so works while a
replica starts. The answer waits neither for a pass nor for Python's interpreter lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from actors.cluster.ray_private import channel_to
from actors.membership.rebalancing import SILENCE_TIMEOUT

_INTERVAL = 0.25
"""Seconds between two rounds of health checks."""

_CHECKS_PER_SECOND = 256
"""Most health checks in a second. A large cluster has fewer rounds."""

_CALL_TIMEOUT = 10.0
"""Seconds after which a health check without an answer is sent anew."""

_UNWATCHED_AFTER = 120.0
"""Seconds after which the log names a machine that Ray lists, and that has never answered."""

_CHANNEL_OPTIONS = (("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1000))


class _Raylet:
    """The connection to one raylet, with one health check under way.

    Attributes:
        has_answered: Whether any check has succeeded.
        waited: Seconds since the last answer.
    """

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.has_answered = False
        self.waited = 0.0
        self._check = channel.unary_unary("/grpc.health.v1.Health/Check")
        self._ask()

    def poll(self) -> bool:
        """Return whether an answer has come since the last call, and send the next check if the last has ended."""
        if not self._call.done():
            return False
        has_succeeded = self._call.exception() is None
        if has_succeeded:
            self.has_answered = True
            self.waited = 0.0
        self._ask()
        return has_succeeded

    def _ask(self) -> None:
        self._call = self._check.future(b"", timeout=_CALL_TIMEOUT, wait_for_ready=True)


class Heartbeats:
    """The health checks of a cluster's machines.

    Attributes:
        addresses: Address of each live machine's raylet, by the machine's id. The owner keeps it up to date.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.addresses: Mapping[str, str] = {}
        self._warn = warn
        self._raylets: dict[str, _Raylet] = {}

    async def watch(self, own: str, report: Callable[[dict[str, bool]], None]) -> None:
        """Report what `check` returns a few times a second, until the task is cancelled."""
        try:
            while True:
                interval = max(_INTERVAL, len(self.addresses) / _CHECKS_PER_SECOND)
                await asyncio.sleep(interval)
                report(self.check(own, interval))
        finally:
            self.close()

    def check(self, own: str, interval: float) -> dict[str, bool]:
        """Make a round of checks, and return for each machine whether it answers.

        Time is counted in rounds, and only in those in which the raylet of this machine, `own`, has answered. So a
        coordinator that is frozen or overloaded blames no other machine. A machine that has never answered is left out,
        because a firewall may be the cause.
        """
        self._connect()
        missing = [node for node, raylet in self._raylets.items() if not raylet.poll()]
        for node in missing:
            raylet = self._raylets[node]
            if own not in missing or not raylet.has_answered:
                raylet.waited += interval
            if not raylet.has_answered and raylet.waited - interval < _UNWATCHED_AFTER <= raylet.waited:
                text = f"the raylet at {self.addresses[node]} answers no health check of the coordinator"
                self._warn(f"{text}, so the loss of its machine would be noticed late. Is that port open?")
        return {node: raylet.waited < SILENCE_TIMEOUT for node, raylet in self._raylets.items() if raylet.has_answered}

    def close(self) -> None:
        """Close all connections."""
        self.addresses = {}
        self._connect()

    def _connect(self) -> None:
        for node in self._raylets.keys() - self.addresses.keys():
            self._raylets.pop(node).channel.close()
        for node in sorted(self.addresses.keys() - self._raylets.keys()):  # the order of the reports
            if (channel := channel_to(self.addresses[node], _CHANNEL_OPTIONS)) is not None:
                self._raylets[node] = _Raylet(channel)
