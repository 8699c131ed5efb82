"""The machines, their network, and what Ray makes of both. The times are those of Ray 2.60 with its defaults."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING

from actors.membership.roster import NODE_LABEL, ZONE_LABEL
from tests.support.simulation.clock import NEVER
from zoray.schema.sites import SITE_LABEL

if TYPE_CHECKING:
    from tests.support.simulation.simulator import Simulation

HEAD = "head"

KEEPALIVE = 20.0
"""Seconds of an outage from which the calls under way fail, a second after its end."""

FATAL_OUTAGE = 45.0
RAY_TIMEOUT = 63.0
"""After an outage of `FATAL_OUTAGE` seconds, Ray drops the machine, `RAY_TIMEOUT` seconds after the outage began."""

BOOT_SECONDS = 60.0
"""Seconds until a machine that the autoscaler has ordered is in the cluster."""

INBOUND = "inbound"
OUTBOUND = "outbound"
PEERS = "peers"
COMPUTING = "computing"
"""What an outage can stop: messages from the head, to the head, to other workers, and the processes themselves."""


@dataclass(eq=False)
class Machine:
    """A node of Ray.

    Attributes:
        slots: Number of processes that fit on it.
        stopped: Number of outages that now stop each of its functions.
        silent_since: Time since which the head has not heard from it, or None.
        defect: One of `replica.DEFECTS` if every replica fails on it.
        slowness, slow_until: Factor on the time of its work, and the end of that.
        full_until: Time until which its disk has no room for a snapshot.
        gpu_defects: The defects of single GPUs, by their numbers.
        node, zone: Its Kubernetes node and the zone of that, if it is a pod.
    """

    name: str
    slots: int
    site: str = ""
    is_listed: bool = True
    is_draining: bool = False
    stopped: Counter[str] = field(default_factory=Counter)
    silent_since: float | None = None
    defect: str = ""
    slowness: float = 1.0
    slow_until: float = 0.0
    full_until: float = 0.0
    gpu_defects: dict[int, str] = field(default_factory=dict)
    node: str = ""
    zone: str = ""

    def device(self, gpu: int | None) -> str:
        """Return the name of one of its GPUs, or its own."""
        return self.name if gpu is None else f"{self.node or self.name}/gpu{gpu}"


class Cluster:
    """The head, on which coordinators run, and the workers.

    Attributes:
        machines: Those that Ray lists, by name.
    """

    def __init__(self, world: Simulation) -> None:
        self.world = world
        self.machines = {HEAD: Machine(HEAD, 0)}
        self._booting: list[Machine] = []
        self._numbers = itertools.count(1)
        for name, site in zip(world.faults.machines, itertools.cycle(world.problem.settings.sites or [""])):
            self.machines[name] = Machine(name, world.faults.slots, site)

    @property
    def workers(self) -> list[Machine]:
        return [machine for machine in self.machines.values() if machine.slots]

    def add(self, machine: Machine) -> None:
        self.world.tell(f"machine {machine.name} joins the cluster")
        self.machines[machine.name] = machine
        if not self.world.faults.max_machines:
            self.world.progress.restart()
        self.world.machines_changed()

    def drop(self, machine: Machine) -> None:
        """Declare a machine dead, and with it its processes."""
        if not machine.is_listed:
            return
        self.world.fault("machines dropped", machine.name)
        machine.is_listed = False
        del self.machines[machine.name]
        for replica in self.world.replicas_on(machine):
            replica.die()
        self.world.machines_changed()

    def drain(self, machine: Machine, notice: float) -> None:
        """Announce a preemption. The machine falls silent after `notice` seconds."""
        self.world.fault("drains", f"{machine.name}, in {notice:.0f} s")
        machine.is_draining = True
        self.world.machines_changed()
        self.world.after(notice, lambda: self.interrupt(machine, NEVER, "silences", INBOUND, OUTBOUND, COMPUTING))

    def interrupt(self, machine: Machine, seconds: float, fault: str, *functions: str) -> None:
        """Stop some functions of a machine for a while."""

        def change(count: int) -> None:
            machine.stopped.update(dict.fromkeys(functions, count))
            self._follow_silence(machine)
            self.world.machines_changed()

        lasting = seconds if seconds < NEVER else 0.0
        self.world.fault(fault, f"{machine.name}, {' and '.join(functions)}", lasting)
        change(1)
        self.world.after(seconds, lambda: change(-1))

    def _follow_silence(self, machine: Machine) -> None:
        world = self.world
        is_silent = machine.stopped[INBOUND] or machine.stopped[OUTBOUND]
        if is_silent and machine.silent_since is None:
            machine.silent_since = since = world.now

            def give_up() -> None:
                if machine.silent_since == since:
                    world.at(since + RAY_TIMEOUT, lambda: self.drop(machine))

            world.after(FATAL_OUTAGE, give_up)
        elif not is_silent and machine.silent_since is not None:
            if world.now >= machine.silent_since + KEEPALIVE:
                for replica in world.replicas_on(machine):
                    replica.reset_connections(machine)
            machine.silent_since = None

    def free_gpus(self, machine: Machine) -> list[int]:
        """Return the GPUs that no replica and no placeholder has. Ray gives a process the first of them."""
        shards = (shard for replica in self.world.replicas_on(machine) for shard in replica.shards)
        taken = {shard.gpu for shard in shards if shard.machine is machine} | self._held().get(machine.name, set())
        return [gpu for gpu in range(machine.slots) if gpu not in taken]

    def _held(self) -> dict[str, set[int]]:
        return self.world.coordinator.held if self.world.coordinator else {}

    # What Zoray asks of Ray. A process takes one CPU, and one GPU if there are any.

    def _resources(self, slots: int) -> dict[str, float]:
        return {"CPU": slots, "GPU": slots} if self.world.faults.gpus else {"CPU": slots}

    def nodes(self) -> list[dict]:
        return [
            {
                "NodeID": name,
                "Alive": True,
                "NodeManagerHostname": name,
                "NodeManagerAddress": name,
                "NodeManagerPort": 0,
                "Resources": self._resources(machine.slots),
                "Labels": {SITE_LABEL: machine.site, NODE_LABEL: machine.node, ZONE_LABEL: machine.zone or None},
            }
            for name, machine in self.machines.items()
        ]

    def free_by_machine(self, names: Iterable[str] | None = None) -> dict[str, dict[str, float]]:
        used = Counter(itertools.chain.from_iterable(map(attrgetter("nodes"), self.world.replicas.values())))
        used.update({name: len(gpus) for name, gpus in self._held().items()})
        names = self.machines if names is None else self.machines.keys() & names
        return {name: self._resources(self.machines[name].slots - used[name]) for name in names}

    def draining_nodes(self) -> set[str]:
        return {name for name, machine in self.machines.items() if machine.is_draining}

    def channel_to(self, address: str, options: object) -> HealthChecks:
        name = address.partition(":")[0]
        return HealthChecks(self.machines.get(name) or Machine(name, 0, is_listed=False))

    def request_resources(self, bundles: list[dict], bundle_label_selectors: list[dict] | None = None) -> None:
        """Order machines for the bundles that would not fit into an idle cluster: for all of them, or for none.

        The autoscaler knows nothing of defects. So a machine on which every replica fails satisfies a request.
        """
        faults = self.world.faults
        room = {machine: machine.slots for machine in (*self.workers, *self._booting) if not machine.is_draining}
        ordered = []
        selectors = bundle_label_selectors or [{}] * len(bundles)
        for bundle, selector in sorted(zip(bundles, selectors, strict=True), key=lambda pair: -pair[0]["CPU"]):
            site = selector.get(SITE_LABEL, "")
            machine = next((one for one, free in room.items() if free >= bundle["CPU"] and one.site == site), None)
            if machine is None:
                ordered.append(machine := Machine("", faults.slots, site))
            room[machine] = room.get(machine, machine.slots) - bundle["CPU"]
        for machine in ordered if len(room) <= faults.max_machines else ():
            machine.name = f"new{next(self._numbers)}"
            self.world.happened["machines ordered"] += 1
            self._booting.append(machine)
            self.world.after(BOOT_SECONDS, lambda: self.add(self._booting.pop(0)))


@dataclass
class HealthChecks:
    """gRPC's channel to a raylet, its method and its call in one. A call ends as soon as the machine is reachable."""

    machine: Machine

    def unary_unary(self, method: str) -> HealthChecks:
        return self

    def future(self, request: bytes, **options: object) -> HealthChecks:
        return self

    def done(self) -> bool:
        return self.machine.is_listed and self.machine.silent_since is None

    def exception(self) -> None:
        return None

    def close(self) -> None:
        """Do nothing: there is no connection."""
