"""Calls to simulated replicas, as Ray makes them: in order, and with an error in place of a lost message."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial

from ray.exceptions import ActorUnavailableError, RayError

from actors.cluster.processes import _RESERVE_TIMEOUT, ReplicaProcesses
from actors.cluster.ray_transport import RayTransport
from actors.transport.link import Link, OutOfOrder, RoomTaken
from actors.transport.records import is_record
from tests.support.simulation.cluster import INBOUND, OUTBOUND
from tests.support.simulation.replica import Call, Replica, Shard
from zoray.errors import ZorayError

_LATENCY = 1e-4
_PLACEHOLDER_START = 2.0


class SimulatedTransport(RayTransport):
    """Looks at the machines, checks their health and asks for more with the real code. Only the links are its own."""

    def link(self, name, nodes, config, term):
        return SimulatedLink(name, nodes, config, term)

    async def hold(self, node, gpus):
        process = asyncio.get_running_loop()
        await asyncio.sleep(_PLACEHOLDER_START)
        machine = process.world.cluster.machines.get(node)
        at_hand = {*process.held.pop(node, ()), *process.world.cluster.free_gpus(machine)} if machine else ()
        if held := {gpu for gpu in at_hand if f"gpu{gpu}" in gpus}:
            process.held[node] = held
            process.world.happened["GPUs held"] += 1

    def reducer_hosts(self, config):
        return None

    def explain(self, error, who, host="its machine"):
        process = asyncio.get_running_loop()
        if not isinstance(error, ZorayError | RayError) and process.is_current:
            process.world.fail(f"{who} has raised {error!r}", error)
        return super().explain(error, who, host)


class SimulatedLink(Link):
    """Takes the place of `ReplicaProcesses`."""

    lost = ReplicaProcesses.lost
    unreachable = ReplicaProcesses.unreachable

    def __init__(self, name, nodes, config, term):
        super().__init__(name, nodes, config, term)
        self.process = asyncio.get_running_loop()
        self.world = self.process.world
        self.replica: Replica | None = None
        self._arrivals: dict[tuple[Shard, str], float] = {}
        self._sent = Counter()

    def start(self):
        world = self.world
        self.process.assert_current()
        if self.name in world.named or self.process.members.forbidden.intersection(self.nodes):
            world.fail(f"{self.name} is started twice, or on a machine that is avoided")
        free = world.cluster.free_by_machine(self.nodes)
        if all(node in free and free[node]["CPU"] >= count for node, count in Counter(self.nodes).items()):
            self.replica = Replica(world, self.name, [world.cluster.machines[node] for node in self.nodes])
            world.replicas[self.name] = world.named[self.name] = self.replica
            world.happened["spread replicas"] += len(set(self.nodes)) > 1

    def find(self):
        self.replica = self.world.replicas.get(self.name)
        is_alive = self.replica is not None and not self.replica.dead
        self.world.happened["adopted"] += is_alive
        return is_alive

    async def claim(self):
        if self.replica is None:
            await asyncio.sleep(_RESERVE_TIMEOUT)
            raise RoomTaken
        await super().claim()

    async def send(self, rank, request):
        self._sent[rank] += not is_record(request)
        call = partial(self._call, self.replica.shards[rank], request, self._sent[rank])
        return await self.until_reached(rank, request, call)

    async def pulses(self):
        return [self.replica.pulse(shard) for shard in self.replica.shards]

    def post(self, request):
        return [self._call(shard, request) for shard in self.replica.shards]

    async def run_items(self, items, commits, extent, cut=None):
        with self.world.work.request(self, items, extent):
            return await super().run_items(items, commits, extent, cut)

    def release(self, *, healthy):
        self.process.assert_current()
        self.world.happened["replicas lost"] += not healthy
        if self.replica is not None:
            self.replica.die()
            self.world.replicas.pop(self.name, None)

    def _call(self, shard: Shard, request: bytes, sent: int = 0, number: int = 0, after: int = 0) -> asyncio.Future:
        future = self.process.create_future()

        def arrive() -> None:
            if self.replica.dead:
                self.replica.report_death(shard)
            elif future in shard.under_way:
                self.replica.receive(shard, Call(self._term.epoch, request, reply, number, after, sent))

        def reply(data: bytes | OutOfOrder) -> None:
            self._carry(shard, OUTBOUND, lambda: deliver(data))

        def deliver(data: bytes | OutOfOrder) -> None:
            if future in shard.under_way:
                shard.under_way.remove(future)
                if not future.done():
                    (future.set_exception if isinstance(data, OutOfOrder) else future.set_result)(data)

        if not self.process.is_dead:
            shard.under_way.append(future)
            self._carry(shard, INBOUND, arrive)
        return future

    def _carry(self, shard: Shard, way: str, arrive: Callable[[], None]) -> None:
        """Bring a message to or from a process, behind the earlier ones. It waits out a cut."""
        world = self.world
        machine = shard.machine
        if world.strikes(world.faults.connection_reset, "connections reset", self.name):
            shard.fail_calls(ActorUnavailableError("Connection reset by peer", None), _LATENCY)
            return
        due = world.now + _LATENCY + world.latency + world.rng.uniform(0, world.faults.delay)
        due = self._arrivals[shard, way] = max(due, self._arrivals.get((shard, way), 0.0))
        world.at(due, lambda: world.once(lambda: not (machine.is_listed and machine.stopped[way]), arrive))
