"""Requests to a replica that has joined: work, and reports."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from actors.reporting.journal import Journal
from zoray._core.protocol.messages import Item
from zoray._core.protocol.wire import encode_request
from zoray._core.transport.base import Link, Outcome, explained
from zoray._core.transport.records import GetReport, MalformedRecord, UnexpectedError
from zoray.errors import ZorayError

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


async def collect_report(replica: Link, journal: Journal) -> None:
    """Write down how much memory a replica uses, its warnings, and its completions.

    Raises:
        MalformedRecord: The replica has sent something else.
    """
    try:
        reports = await replica.ask(GetReport())
    except replica.lost:
        return  # its next reply shows that
    except MalformedRecord:
        raise
    except (ZorayError, UnexpectedError) as error:
        journal.warn(explained(error, f"the report of replica {replica.name}").what)
        return
    sizes = {kind: sum(report.memory.get(kind, 0) for report in reports) for kind in reports[0].memory}
    journal.exporter.memory(replica.name, sizes)
    journal.warn(*reports[0].warnings)  # all shards have the same
    for report in reports:
        if report.completions is not None:
            journal.record_completions(report.completions)
