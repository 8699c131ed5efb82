"""Calls to a replica that has joined: work, and reports."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ray.exceptions import ActorUnavailableError, RayError, RayTaskError

from actors.cluster.failures import as_zoray_error
from actors.cluster.processes import Outcome, ReplicaProcesses
from actors.reporting.journal import Journal
from zoray._core.protocol.messages import Item
from zoray._core.protocol.wire import encode_request

_RETRY_INTERVAL = 2.0
"""Seconds after which a replica that could not be reached is asked again."""


async def run_items(
    replica: ReplicaProcesses,
    items: tuple[Item, ...],
    commits: bytes,
    journal: Journal,
    wanted: Callable[[], bool],
    on_contact: Callable[[bool], None] = lambda _: None,
) -> list[Outcome]:
    """Let a replica apply commits and run items. While it cannot be reached and is `wanted`, it is asked again.

    Args:
        on_contact: is told after each attempt whether the replica has replied.

    Raises:
        ProcessFailed, RayError: the replica cannot go on.
    """
    requests = [(item, encode_request(item, commits)) for item in items]
    journal.exchanged(sent=len(requests[0][1]) * len(replica.actors))
    while True:
        try:
            outcomes, received = await replica.work(replica.name, requests)
            journal.exchanged(received=received)
            on_contact(True)
            return outcomes
        except ActorUnavailableError:
            # The request or its reply was lost, or the machine is dead. Ray reports that after 30 seconds.
            if len(replica.actors) > 1:
                raise
            on_contact(False)
            await asyncio.sleep(_RETRY_INTERVAL)
            if not wanted():
                return []


async def collect_report(replica: ReplicaProcesses, journal: Journal) -> None:
    """Write down how much memory a replica uses, its warnings, and its completions."""
    try:
        reports = await replica.call("report")
    except RayError as error:
        if isinstance(error, RayTaskError):  # otherwise it has ended, which its next reply shows
            journal.warn(as_zoray_error(error, f"the report of replica {replica.name}").what)
        return
    sizes = [memory for memory, _, _ in reports]
    journal.exporter.memory(replica.name, {kind: sum(size[kind] for size in sizes) for kind in sizes[0]})
    _, _, warnings = reports[0]  # all shards have the same
    journal.warn(*warnings)
    for _, completions, _ in reports:
        if completions is not None:
            journal.record_completions(completions)
