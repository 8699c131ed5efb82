"""The requests to a replica that has joined, as release 0.3.0 had them outside a fleet."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from actors._internal.cluster.fleet import collect_report
from actors._internal.reporting.journal import Journal
from zoray._core.protocol.messages import Item
from zoray._core.protocol.wire import encode_request
from zoray._core.transport.base import Link, Outcome

__all__ = ["collect_report", "run_items"]

_RETRY_INTERVAL = 2.0
"""Seconds after which a replica that could not be reached is asked again."""


async def run_items(
    replica: Link,
    items: tuple[Item, ...],
    commits: bytes,
    journal: Journal,
    wanted: Callable[[], bool],
    on_contact: Callable[[bool], None] = lambda _: None,
) -> list[Outcome]:
    """Let a replica apply commits and run items. While it cannot be reached and is `wanted`, it is asked again.

    Any error means that the replica cannot go on (see `Link.work`).

    Args:
        on_contact: Function that is told after each attempt whether the replica has replied.
    """
    requests = [(item, encode_request(item, commits)) for item in items]
    journal.exchanged(sent=len(requests[0][1]) * len(replica.nodes))
    while True:
        try:
            outcomes, received = await replica.work(replica.name, requests)
            journal.exchanged(received=received)
            on_contact(True)
            return outcomes
        except replica.unreachable:
            if len(replica.nodes) > 1:  # the other shards may have run it, and wait for this one
                raise
            on_contact(False)
            await asyncio.sleep(_RETRY_INTERVAL)
            if not wanted():
                return []
