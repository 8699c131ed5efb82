"""Sends work to the replicas, and turns their replies and their failures into events for the training loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace

from actors.fleet.fleet import Fleet
from actors.protocol.messages import Failed, Item, Reply
from actors.protocol.wire import encode_request
from actors.transport.link import Link, ProcessFailed
from zoray.errors import shorten
from zoray.schema.plan import Extent
from zoray.step.records import Kind


class Dispatch:
    """Gives work to the replicas of a fleet. Each replica's results become events in the order of its requests."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    def assign(self, name: str, items: tuple[Item, ...], commits: bytes, extent: Extent | None = None) -> None:
        """Send items to a replica, with the commits that it lacks."""
        # The replica may have ended a moment ago. Its loss is then among the events.
        if replica := self._fleet.links.get(name):
            replica.last_work = self._fleet.run(self._work(replica, items, commits, extent, replica.last_work))

    async def _work(
        self,
        replica: Link,
        items: tuple[Item, ...],
        commits: bytes,
        extent: Extent | None,
        earlier: asyncio.Task[None] | None,
    ) -> None:
        """Let a replica run items, and report the results after its `earlier` work's, unless it was ended meanwhile."""
        name = replica.name
        kind = items[0].kind
        replica.under_way.append((items, extent))
        try:
            with self._fleet.stalls.awaiting(replica, kind.name, f"the {items[0]}"):
                outcomes = await self._run_items(replica, items, commits, extent)
        except Exception as error:
            if name not in self._fleet.links or isinstance(error, replica.reported):
                return
            if isinstance(error, ProcessFailed):
                self._fleet.events.put_nowait(self._located(error.outcome))
                self._fleet.end(name, f"in the {error.outcome.item}, {error}", fault=True, nodes=error.nodes)
            else:
                nodes = replica.lost_nodes or self._fleet.members.silent_nodes_of(name)
                why = self._why_lost(replica, nodes, error).rstrip(".")
                running = shorten([f"the {item}" for item in replica.under_way[0][0]])
                self._fleet.end(name, f"{why}. It was running {running}", fault=True, nodes=nodes)
            return
        if earlier is not None and not earlier.done() and replica.round_trip.is_short:
            await asyncio.wait([earlier])  # if one shard has failed there, these results are of shards out of step
        if name not in self._fleet.links:
            return
        replica.under_way.remove((items, extent))
        self._fleet.failed_passes.note((outcome.item for outcome in outcomes if isinstance(outcome, Failed)), extent)
        for outcome in outcomes:
            event = replace(outcome, extent=extent) if isinstance(outcome, Reply) else self._located(outcome)
            self._fleet.events.put_nowait(event)
        if len(outcomes) < len(items):
            has_failed = any(isinstance(outcome, Failed) for outcome in outcomes)
            if not (has_failed and kind in self._fleet.handshake.replies[name].swept):  # a sweep fails as a whole
                self._fleet.end(name, "its guest runs no further items", fault=False)

    async def _run_items(
        self, replica: Link, items: tuple[Item, ...], commits: bytes, extent: Extent | None
    ) -> list[Reply | Failed]:
        """Return a replica's outcomes. Any error means that it cannot go on."""
        first, *further = replica.deal(items)[0]
        request_bytes = len(encode_request(first, b"", extent, further)) + len(commits)
        self._fleet.journal.exchanged(sent=request_bytes * len(replica.nodes))
        is_sweep = first.kind is Kind.EVAL and further and replica.round_trip.is_short
        with replica.following_evaluation(len(items)) if is_sweep else nullcontext():
            outcomes, received = await replica.run_items(items, commits, extent, self._fleet.reducers.cut)
        self._fleet.journal.exchanged(received=received)
        is_last = replica.last_work is asyncio.current_task()  # a report would wait behind the next
        if first.kind in (Kind.DIGEST, Kind.SNAPSHOT) and is_last and not replica.has_ended:
            await self._fleet.collect_report(replica)  # a run ends with these, and would miss the last warnings
        return outcomes

    def _located(self, failure: Failed) -> Failed:
        """Add to an item's error where it has happened, and whether there is another place."""
        name = failure.replica
        members = self._fleet.members
        hosts = "" if self._fleet.transport.is_local else members.hosts_of(name)
        elsewhere = members.has_other_machine(name, members.devices_of(members.place_of(name)))
        return replace(failure, hosts=hosts, has_other_machine=elsewhere)

    def _why_lost(self, replica: Link, nodes: Sequence[str], error: Exception) -> str:
        """Say why a replica cannot go on, with the machine at fault if that is known."""
        name = replica.name
        if not nodes:
            return self._fleet.transport.explain(error, f"replica {name}", self._fleet.members.hosts_of(name)).what
        loss = self._fleet.members.describe_loss(name, nodes)
        if isinstance(error, replica.lost):  # the transport may know more, such as a lack of memory
            return f"{loss} ({self._fleet.transport.explain(error, f'replica {name}', 'that machine').what})"
        return loss
