"""The Ray actors of one replica: where Ray puts them, how they are found again, and how bytes reach them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import ray
from ray.exceptions import ActorUnavailableError, ActorUnschedulableError, RayError
from ray.util.placement_group import (
    PlacementGroup,
    get_placement_group,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from actors.cluster.claims import read_pulse, take_progress_note
from actors.cluster.objects import SharedCommits, with_handle
from actors.cluster.pool import NAMESPACE, ReplicaPool
from actors.protocol.messages import Item
from actors.protocol.wire import encode_request
from actors.transport.link import Link, Outcome, RoomTaken, read_outcomes
from actors.transport.records import End, Pulse, write_request
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.step.codecs.slices import Cut
from zoray.step.records import Kind

_RESERVE_TIMEOUT = 15.0
"""Seconds for Ray to reserve room that was free a moment ago."""

_RESERVE_INTERVAL = 0.05


class ReplicaProcesses(Link):
    """The link to a replica on Ray.

    Under a supervisor, the processes are named and outlive their coordinator. On a cluster they are in a placement
    group, which ends them when the job ends.

    Attributes:
        actors: Handle of each process, by rank.
        commits: What stores large commits once for all replicas of the run.
    """

    lost = RayError
    unreachable = ActorUnavailableError  # Ray reports a dead machine only after a minute

    def __init__(self, name: str, nodes: tuple[str, ...], config: RunConfig, pool: ReplicaPool, term: Term) -> None:
        super().__init__(name, nodes, config, term)
        self.actors: list[Any] = []
        self.commits = SharedCommits()
        self._pool = pool
        self._group: PlacementGroup | None = None

    @property
    def _ray_name(self) -> str:
        return self._pool.name_of(self._tenant)

    def start(self) -> None:
        """Ask Ray for room, and for the processes. On a machine that has no fork server yet, `claim` asks for them."""
        if not self._pool.embedded and (self._term.supervised or len(self.nodes) > 1):
            bundle = {kind: need for kind, need in self._pool.needs_of_process(self.config).items() if need}
            machines = [{"ray.io/node-id": node} for node in self.nodes]
            self._group = placement_group([bundle] * len(machines), name=self._ray_name, bundle_label_selector=machines)
        for node in self.nodes:
            self._pool.fork_servers.start(node)
        if all(map(self._pool.fork_servers.is_ready, self.nodes)):
            self._take_actors()

    def _take_actors(self) -> None:
        for rank, node in enumerate(self.nodes):
            place = None if self._group is None else PlacementGroupSchedulingStrategy(self._group, rank)
            name = f"{self._ray_name}-{rank}" if self._term.supervised else None
            self.actors.append(self._pool.take(node, self.config, place, name))

    def find(self) -> bool:
        """Look up the processes by their names. Return whether all of them are there."""
        if not self._pool.embedded:
            with suppress(ValueError):
                self._group = get_placement_group(self._ray_name)
        for rank in range(len(self.nodes)):
            with suppress(ValueError):
                self.actors.append(ray.get_actor(f"{self._ray_name}-{rank}", NAMESPACE))
        return len(self.actors) == len(self.nodes)

    async def claim(self) -> None:
        """Wait until Ray has reserved their room, then claim the processes."""
        if self._group is not None:
            try:
                async with asyncio.timeout(_RESERVE_TIMEOUT):
                    await _wait_until_placed(self._group)
            except TimeoutError:
                raise RoomTaken from None
        if not self.actors:
            for node in self.nodes:
                await self._pool.fork_servers.wait(node)
            self._term.check()  # a successor would not know of these processes
            self._take_actors()
        await super().claim()

    async def send(self, rank: int, request: bytes) -> bytes:
        """Call one actor."""
        call = partial(self.actors[rank].serve.remote, self._term.epoch, request)
        try:
            reply: bytes = await self.until_reached(rank, request, call)
        except ActorUnschedulableError:
            raise RoomTaken from None
        return reply

    async def run_items(
        self, items: Sequence[Item], commits: bytes, extent: Extent | None, cut: Cut | None = None
    ) -> tuple[list[Outcome], int]:
        """Send large commits through the object store, and let the processes leave their gradients there."""
        references = self.commits.references(commits, self.config.delay)
        cut = cut if items[0].kind is Kind.PASS else None
        shares = self.deal(items)
        if cut is None and not references:
            return await super().run_items(items, commits, extent)

        async def exchange(rank: int, number: int) -> tuple[list[Outcome], int]:
            first, *further = shares[number]
            request = encode_request(first, b"" if references else commits, extent, further)
            own_cut = cut if rank == number else None  # the results of any further process are not used
            call = partial(self.actors[rank].serve_large.remote, self._term.epoch, request, own_cut, *references)
            data, held = await self.until_reached(rank, request, call)
            outcomes = read_outcomes(self.name, shares[number], data, rank)
            size = len(data) + sum(len(summary) + sum(cut.sizes if cut else ()) for summary, _ in held.values())
            return [with_handle(one, cut, *held[at]) if at in held else one for at, one in enumerate(outcomes)], size

        return await self._in_each_process(len(shares), exchange)

    def post(self, request: bytes) -> list[Any]:
        """Call all actors. Return Ray's references to their replies."""
        return [actor.serve.remote(self._term.epoch, request) for actor in self.actors]

    def release(self, *, healthy: bool) -> None:
        """Give the processes back to the pool."""
        may_be_kept = healthy and self._group is None
        if may_be_kept and self._pool.keep:
            self.post(write_request(End()))
        for node, actor in zip(self.nodes, self.actors, strict=False):
            self._pool.give_back(node, self.config, actor, healthy=may_be_kept)
        if self._group is not None:
            remove_placement_group(self._group)

    async def pulses(self) -> list[Pulse | None]:
        return await asyncio.to_thread(lambda: [read_pulse(actor) for actor in self.actors])

    async def take_progress_notes(self) -> list[str]:
        """Return the lines that the processes have left in Ray's key-value store."""
        return [note for actor in self.actors if (note := await asyncio.to_thread(take_progress_note, actor))]


async def _wait_until_placed(group: PlacementGroup) -> None:
    """Wait while Ray looks for a group's room. `group.ready()` may also wait for a new worker."""
    while (await asyncio.to_thread(placement_group_table, group))["state"] not in ("CREATED", "REMOVED"):
        await asyncio.sleep(_RESERVE_INTERVAL)


def end_replicas_of(job: str) -> None:
    """Kill the replicas of a job that has lost its run. They would keep their room until they end as orphans."""
    mark = f"zoray-{job}-"
    for entry in ray.util.list_named_actors(all_namespaces=True):
        if entry["namespace"] == NAMESPACE and mark in entry["name"]:
            with suppress(ValueError):
                ray.kill(ray.get_actor(entry["name"], NAMESPACE))
    for group in placement_group_table().values():
        if mark in group["name"]:
            with suppress(ValueError):
                remove_placement_group(get_placement_group(group["name"]))
