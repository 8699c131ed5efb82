"""What `membership` knows: the replicas, Ray's nodes, and the devices on them.

A *node* is a machine as Ray has it, and on Kubernetes a pod. Its id ends with its raylet. Faults are recorded for
*devices*, whose names outlive both. A process that uses GPUs has those as its devices, as in `gpu-7/GPU-8f3a1c2e`, and
any other its machine, as in `gpu-7`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import chain

from actors.membership.machine_record import FailingMachine
from actors.membership.names import replica_name, replica_owner
from zoray.errors import shorten

NODE_LABEL = "zoray.io/node"
ZONE_LABEL = "zoray.io/zone"
"""Ray's labels with the name of a pod's Kubernetes node, and with the zone that a replica's shards should share."""


class ReplicaPhase(Enum):
    """Where a replica is in its life."""

    STARTING = "starting"
    ACTIVE = "active"
    LEAVING = "leaving"


@dataclass(frozen=True, slots=True)
class Placement:
    """Where a replica is, and in which phase.

    Attributes:
        node, others: Machine of its first process, and those of its other processes.
        started, since: Time when its processes were started, and time when its phase began.
        is_reachable: False while one of its machines is silent.
        stuck_in: The phase in which it makes no progress, or empty.
        gpus: Names of the GPUs of each process, once it has told them.
    """

    node: str
    phase: ReplicaPhase
    started: float
    since: float
    others: tuple[str, ...] = ()
    is_reachable: bool = True
    stuck_in: str = ""
    gpus: tuple[tuple[str, ...], ...] = ()

    @property
    def can_work(self) -> bool:
        return self.is_reachable and not self.stuck_in

    @property
    def nodes(self) -> tuple[str, ...]:
        """Return the machine of each process."""
        return (self.node, *self.others)


@dataclass(frozen=True, slots=True)
class NodeView:
    """A live machine.

    Attributes:
        room: Number of further replica processes that fit on it.
        draining: Whether it is about to be taken away.
        host: Host name, which on Kubernetes is the name of its pod.
        sites: Sites whose data it has.
        machine: Name that outlives it: that of its Kubernetes node, or its host name unless another node shares that.
        gpus: Number of its GPUs, free or not.
        zone: Its zone, or "" if that is not known. None if a replica's shards need not share one.
    """

    node: str
    room: int
    draining: bool = False
    host: str = ""
    sites: tuple[str, ...] = ()
    machine: str = ""
    gpus: int = 0
    zone: str | None = None

    def serves(self, owner: str) -> bool:
        """Return whether an owner's replicas may run on this machine."""
        return owner in ("", *self.sites)


@dataclass(slots=True)
class Membership:
    """What is known of the replicas and their machines. `rebalance` never changes the one it is given.

    Attributes:
        target: Number of replicas that each owner should have.
        replicas: This coordinator's own replicas by name, in the order in which they were started.
        nodes, seen: Live machines, and the time when they were seen.
        failing: The record of each device on which replicas have failed.
        launched: Number of replicas started so far. They are named r0, r1, ..., and no name is used twice.
        failures, trying_since: Number of failures of the oldest replica since the last step, and the time of the first.
        over: Whether the run was given up.
        shards: Number of processes of a new replica.
        outdated: Replicas that were started before the last change of `memory`.
        pass_seconds: The replicas' times for a pass when the user last scaled the run.
        avoided: Devices that have sent wrong slopes, and get no replica.
        hosts: Host names of the live machines, and of dead ones that still have a replica.
        sites: The run's sites. It is empty in a run with one data set.
        guests: The guests' replicas by name. All processes of a guest count as being on one machine.
        left_to_guests: Owners whose replicas only guests start.
        silent: Machines that Ray lists and that do not answer, each with the time at which that was noticed.
        excluded: Host names and devices on which the user wants no replica.
        steps: Number of steps that this coordinator has seen committed.
        machines: `NodeView.machine` of the nodes in `hosts` that have one. It stays what it was first.
        gpus: The GPUs that processes have had on each of those nodes.
        held, holding: The `barred` GPUs that the run has last asked to hold on each node, and the nodes on which that
            is under way. Ray gives a new process any free GPU, so a placeholder must take each bad one.
        is_on_kubernetes: Whether a node has had the name of a Kubernetes node.
        split_since: For owners without a replica, the time since which one would fit only across zones.
    """

    target: int
    replicas: dict[str, Placement] = field(default_factory=dict)
    nodes: tuple[NodeView, ...] = ()
    seen: float = 0.0
    failing: dict[str, FailingMachine] = field(default_factory=dict)
    launched: int = 0
    failures: int = 0
    trying_since: float = 0.0
    over: bool = False
    shards: int = 1
    outdated: frozenset[str] = frozenset()
    pass_seconds: dict[str, float] = field(default_factory=dict)
    avoided: frozenset[str] = frozenset()
    hosts: dict[str, str] = field(default_factory=dict)
    sites: tuple[str, ...] = ()
    guests: dict[str, Placement] = field(default_factory=dict)
    left_to_guests: frozenset[str] = frozenset()
    silent: Mapping[str, float] = field(default_factory=dict)
    excluded: frozenset[str] = frozenset()
    steps: int = 0
    machines: Mapping[str, str] = field(default_factory=dict)
    gpus: Mapping[str, frozenset[str]] = field(default_factory=dict)
    held: Mapping[str, frozenset[str]] = field(default_factory=dict)
    holding: frozenset[str] = frozenset()
    is_on_kubernetes: bool = False
    split_since: Mapping[str, float] = field(default_factory=dict)

    @property
    def has_zones(self) -> bool:
        """Return whether replicas have shards, and some machine knows its zone."""
        return self.shards > 1 and any(view.zone for view in self.nodes)

    @property
    def faulty(self) -> frozenset[str]:
        """Return the devices that are avoided, or left out for their faults."""
        return self.avoided.union(name for name, record in self.failing.items() if record.left_out_until is not None)

    @property
    def barred(self) -> frozenset[str]:
        """Return the `faulty` devices, and what the user has excluded."""
        return self.faulty | self.excluded

    @property
    def forbidden(self) -> frozenset[str]:
        """Return the nodes that get no replica in any case."""
        return self.avoided | self._nodes_without(self.avoided | self.excluded)

    @property
    def unusable(self) -> frozenset[str]:
        """Return the `forbidden` nodes, and those whose devices are left out for their faults."""
        return self.faulty | self._nodes_without(self.barred)

    def _nodes_without(self, devices: frozenset[str]) -> frozenset[str]:
        """Return the nodes that have no device but these."""
        if not devices:
            return devices
        nodes = {node for node in self.hosts if self.machine(node) in devices} | self.nodes_named(self.excluded)
        views = (view for view in self.nodes if view.node in self.gpus)
        return frozenset(nodes.union(view.node for view in views if len(self.gpus[view.node] & devices) >= view.gpus))

    def machine(self, node: str) -> str:
        """Return the name of a node's machine as a device."""
        return self.machines.get(node, node)

    def gpu_name(self, node: str, gpu: str) -> str:
        """Return the name of a GPU as a device, from its name on its node."""
        return f"{self.machines.get(node) or f'{self.host(node)}-{node[:8]}'}/{gpu}"

    def devices_of(self, place: Placement, ranks: Collection[int] = ()) -> tuple[str, ...]:
        """Return the devices of some processes of a replica, or of all."""
        by_rank = place.gpus or [(self.machine(node),) for node in place.nodes]
        return tuple(dict.fromkeys(chain(*(by_rank[rank] for rank in ranks or range(len(by_rank))))))

    def records_on(self, node: str) -> list[FailingMachine]:
        """Return the records of the devices that a new process on a node may get."""
        if not self.failing:
            return []
        devices = (self.machine(node), *self.gpus.get(node, frozenset()) - self.held.get(node, frozenset()))
        return [self.failing[device] for device in devices if device in self.failing]

    def has_hung(self, name: str) -> bool:
        """Return whether the last replica that has failed on a device of this one was stuck."""
        devices = self.devices_of(self.place_of(name))
        return any(self.failing[device].has_hung for device in devices if device in self.failing)

    def nodes_to_cordon(self) -> tuple[str, ...]:
        """Return the Kubernetes nodes that are faulty, or have a faulty GPU."""
        machines = (machine_of(device) for device in self.faulty if self.is_on_kubernetes)
        return tuple(sorted({machine for machine in machines if not machine.startswith(guest_machine(""))}))

    def describe(self, device: str) -> str:
        """Name a device for the user, as in "machine w3" or "GPU w3/gpu0"."""
        if gpu_of(device):
            return f"GPU {device}"
        return f"machine {self.host(device) if device in self.hosts else device}"

    def nodes_named(self, names: Collection[str]) -> frozenset[str]:
        """Return the machines whose host name is among these."""
        return frozenset(node for node, host in self.hosts.items() if host in names)

    @property
    def all_owners(self) -> tuple[str, ...]:
        """Return the owners that need replicas."""
        return self.sites or ("",)

    @property
    def owners(self) -> tuple[str, ...]:
        """Return the owners for which this coordinator starts replicas."""
        return tuple(owner for owner in self.all_owners if owner not in self.left_to_guests)

    @property
    def everyone(self) -> dict[str, Placement]:
        """Return this coordinator's replicas, and then the guests'."""
        return self.replicas | self.guests

    def place_of(self, name: str) -> Placement:
        """Return where a replica is, be it this coordinator's or a guest's."""
        return self.replicas.get(name) or self.guests[name]

    def next_name(self, owner: str, guest: str = "") -> str:
        """Return the name of the next replica."""
        return replica_name(self.launched, owner, guest)

    @property
    def wanted(self) -> int:
        """Return the number of replicas that all owners together should have."""
        return self.target * len(self.owners)

    def unfilled(self) -> dict[str, int]:
        """Return how many replicas each owner lacks to reach the target. Owners that lack none are left out."""
        staying = Counter(map(replica_owner, self.staying()))
        return {owner: self.target - staying[owner] for owner in self.owners if staying[owner] < self.target}

    def lacking(self) -> tuple[dict[str, int], frozenset[str]]:
        """Return how many replicas of each owner need a new machine, and the machines that are of no use for them."""
        failing = {device: record.retry_at for device, record in self.failing.items() if record.keeps_failing}
        lacking = Counter(self.unfilled())
        if not failing:
            return lacking, self.unusable
        for name, place in self.staying().items():
            devices = failing.keys() & self.devices_of(place)
            if any(place.started >= failing[device] for device in devices):  # just another attempt
                lacking[replica_owner(name)] += 1
        nodes = (view.node for view in self.nodes if any(one.keeps_failing for one in self.records_on(view.node)))
        return lacking, self.unusable.union(nodes)

    def has_other_machine(self, name: str, nodes: Collection[str]) -> bool:
        """Return whether a replica like this one runs, or could start, on usable devices other than these `nodes`."""
        owner = replica_owner(name)
        barred = self.barred.union(nodes)
        unusable = barred | self._nodes_without(barred)
        places = (place for other, place in self.staying().items() if replica_owner(other) == owner and other != name)
        if any(unusable.isdisjoint((*place.nodes, *self.devices_of(place))) for place in places):
            return True
        views = (view for view in self.nodes if view.serves(owner) and not view.draining)
        return sum(view.room for view in views if view.node not in unusable) >= self.shards

    def replaced(self) -> list[str]:
        """Return the unreachable or stuck replicas for which a replacement has been started."""
        staying = self.staying()
        unreachable = [name for name, place in staying.items() if not place.can_work]
        return unreachable[: max(0, len(staying) - self.wanted)]

    def host(self, node: str) -> str:
        """Return the name of a machine for the user; the start of Ray's id if its host name is not known."""
        return self.hosts.get(node) or node[:8]

    def hosts_of(self, name: str) -> str:
        """Return the names of a replica's machines, and those of its devices if they differ, for the user."""
        place = self.place_of(name)
        hosts = list(dict.fromkeys(map(self.host, place.nodes)))
        devices = [device for device in self.devices_of(place) if device not in (*hosts, *place.nodes)]
        return ", ".join(hosts) + (f" ({shorten(devices)})" if devices else "")

    def silent_nodes_of(self, name: str) -> list[str]:
        """Return the silent ones among a replica's machines."""
        return [node for node in dict.fromkeys(self.place_of(name).nodes) if node in self.silent]

    def describe_loss(self, name: str, nodes: Sequence[str]) -> str:
        """Say that some of a replica's machines are gone, as the reason for its end."""
        hosts = ", ".join(map(self.host, nodes))
        has_others = any(node not in nodes for node in self.place_of(name).nodes)
        return f"it lost its shard on {hosts}" if has_others else f"it lost its machine {hosts}"

    def staying(self) -> dict[str, Placement]:
        """Return the replicas that start or work, oldest first."""
        return {name: place for name, place in self.replicas.items() if place.phase is not ReplicaPhase.LEAVING}

    def may_work_elsewhere(self, name: str) -> bool:
        """Return whether a failed replica is worth trying on another device: there is one, and no other has failed."""
        here = set(self.replicas[name].nodes)
        devices = self.devices_of(self.replicas[name])
        owner = replica_owner(name)
        used = {node for other, place in self.replicas.items() if replica_owner(other) == owner for node in place.nodes}
        usable = used | {view.node for view in self.nodes if view.room > 0 and view.serves(owner)}
        if self.replicas[name].gpus and self.has_other_machine(name, devices):
            here = set()
        return bool(usable - here) and self.failing.keys() <= set(devices)


def guest_machine(guest: str) -> str:
    """Return the made-up machine id of all processes of a guest."""
    return f"guest {guest}"


def machine_of(device: str) -> str:
    """Return the machine in a device's name."""
    return device.partition("/")[0]


def gpu_of(device: str) -> str:
    """Return the GPU in a device's name, or "" if it is a whole machine."""
    return device.partition("/")[2]
