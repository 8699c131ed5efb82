"""Which replicas there are, and on which machines: `rebalance(state, event, now) -> (state, actions)`, a pure function.

A replica that fails is replaced at once. If replicas keep failing on one machine, it gets one new replica at a time,
and then none for a while (`machine_record`). The run ends if its replicas die faster than they can work: its oldest
replica has failed ten times, over three minutes or more, without a step in between.

Ray takes about a minute to report a silent machine as dead. So an unreachable replica gets its replacement before that,
if another machine has room. If the replica replies again, the replacement is ended. The silent replica itself is kept
until Ray reports its machine, unless it has been silent for long and blocks others (`_abandon_hindrances`). A stuck
replica gets its replacement in the same way.

Guests start their replicas themselves. These are only listed here, and do not count toward the target.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import product
from typing import NamedTuple

from zoray._core.protocol.machine_record import FailingMachine as FailingMachine
from zoray._core.protocol.messages import Avoid, replica_guest, replica_name, replica_owner
from zoray.errors import ConfigError

_MAX_FAILURES = 10
"""Failures of the oldest replica, without a step in between, that end the run."""

_MAX_TRYING = 180.0
"""Minimum seconds from the first of those failures to the end of the run."""

SILENCE_TIMEOUT = 1.5
"""Seconds without an answer after which a machine is silent. A mistake costs only a repeated pass."""

LONG_SILENCE = 10.0
"""Seconds of being silent, beyond `SILENCE_TIMEOUT`, after which a machine is no longer expected back."""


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
    """

    node: str
    phase: ReplicaPhase
    started: float
    since: float
    others: tuple[str, ...] = ()
    is_reachable: bool = True
    stuck_in: str = ""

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
    """

    node: str
    room: int
    draining: bool = False
    host: str = ""
    sites: tuple[str, ...] = ()

    def serves(self, owner: str) -> bool:
        """Return whether an owner's replicas may run on this machine."""
        return owner in ("", *self.sites)


# Events


@dataclass(frozen=True, slots=True)
class NodesSeen:
    """All live machines, as they were at time `at`. This event comes about once a second, and so serves as a tick too.

    The machines' `room` does not yet account for replicas that were started after `at`.
    """

    nodes: tuple[NodeView, ...]
    at: float


@dataclass(frozen=True, slots=True)
class ReplicaJoined:
    """A replica is ready to work, and so are the `others`."""

    name: str
    others: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ReplicaGone:
    """A replica has ended.

    Attributes:
        fault: Whether it failed, and did not just leave as it was asked to.
        nodes: The machines at fault, if not all of its machines are.
        is_proven: Whether other replicas have shown its numbers to be wrong.
    """

    name: str
    reason: str
    fault: bool
    nodes: tuple[str, ...] = ()
    is_proven: bool = False


@dataclass(frozen=True, slots=True)
class Stalled:
    """A replica makes no progress in a phase. With an empty `phase`, it makes some again."""

    name: str
    phase: str


@dataclass(frozen=True, slots=True)
class Returning:
    """An active replica goes back to an earlier step, and joins again."""

    name: str


@dataclass(frozen=True, slots=True)
class MachinesChosen:
    """The user wants no replicas on some machines, and admits others again. Each is given by its host name."""

    excluded: frozenset[str] = frozenset()
    admitted: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class StepCommitted:
    """The run makes progress."""


@dataclass(frozen=True, slots=True)
class ScaleRequested:
    """The user wants `target` replicas, which `check_target` accepts. New ones get `shards` processes."""

    target: int
    shards: int | None = None


@dataclass(frozen=True, slots=True)
class Contact:
    """A replica cannot be reached, or has replied again."""

    name: str
    is_reachable: bool


@dataclass(frozen=True, slots=True)
class MachinesChecked:
    """Some machines have fallen silent, or answer again. `answering` says for each of them whether it answers."""

    answering: Mapping[str, bool]


@dataclass(frozen=True, slots=True)
class GuestArrived:
    """A guest has a replica of `width` processes, whose name is from `Membership.next_name`."""

    name: str
    width: int


ReplicaChange = ReplicaJoined | ReplicaGone | GuestArrived | Contact | Stalled | Returning
MembershipEvent = NodesSeen | MachinesChecked | ReplicaChange | StepCommitted | ScaleRequested | Avoid | MachinesChosen


# Actions


@dataclass(frozen=True, slots=True)
class Launch:
    """Start a replica of this new name: its first process on the machine `node`, any others on `others`."""

    name: str
    node: str
    others: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Leave:
    """Let an active replica finish what it runs, then end it."""

    name: str


@dataclass(frozen=True, slots=True)
class Cancel:
    """End a replica that is still starting."""

    name: str


@dataclass(frozen=True, slots=True)
class Abandon:
    """End a replica on a silent machine at once, as lost."""

    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class Note:
    """A line for the run's log."""

    text: str
    is_warning: bool = False


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Replicas cannot be kept alive: end the run with this text. Later events have no effect."""

    text: str


MembershipAction = Launch | Leave | Cancel | Abandon | Note | GiveUp


@dataclass(slots=True)
class Membership:
    """What is known of the replicas and their machines. `rebalance` never changes the one it is given.

    Attributes:
        target: Number of replicas that each owner should have.
        replicas: This coordinator's own replicas by name, in the order in which they were started.
        nodes, seen: Live machines, and the time when they were seen.
        failing: The record of each machine on which replicas have failed.
        launched: Number of replicas started so far. They are named r0, r1, ..., and no name is used twice.
        failures, trying_since: Number of failures of the oldest replica since the last step, and the time of the first.
        over: Whether the run was given up.
        shards: Number of processes of a new replica.
        avoided: Machines that have sent wrong slopes, and get no replica.
        hosts: Host names of the live machines, and of dead ones that still have a replica.
        sites: The run's sites. It is empty in a run with one data set.
        guests: The guests' replicas by name. All processes of a guest count as being on one machine.
        left_to_guests: Owners whose replicas only guests start.
        silent: Machines that Ray lists and that do not answer, each with the time at which that was noticed.
        excluded: Names of the machines on which the user wants no replica.
        steps: Number of steps that this coordinator has seen committed.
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
    avoided: frozenset[str] = frozenset()
    hosts: dict[str, str] = field(default_factory=dict)
    sites: tuple[str, ...] = ()
    guests: dict[str, Placement] = field(default_factory=dict)
    left_to_guests: frozenset[str] = frozenset()
    silent: Mapping[str, float] = field(default_factory=dict)
    excluded: frozenset[str] = frozenset()
    steps: int = 0

    @property
    def forbidden(self) -> frozenset[str]:
        """Return the machines that get no replica in any case."""
        return self.avoided | self.nodes_named(self.excluded) if self.excluded else self.avoided

    @property
    def unusable(self) -> frozenset[str]:
        """Return the `forbidden` machines, and those that are left out for their faults."""
        return self.forbidden.union(node for node, record in self.failing.items() if record.left_out_until is not None)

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
        failing = {node: record.retry_at for node, record in self.failing.items() if record.keeps_failing}
        lacking = Counter(self.unfilled())
        for name, place in self.staying().items():
            if any(place.started >= failing[node] for node in failing.keys() & place.nodes):  # just another attempt
                lacking[replica_owner(name)] += 1
        return lacking, self.unusable.union(failing)

    def has_other_machine(self, name: str, nodes: Collection[str]) -> bool:
        """Return whether a replica like this one runs, or could start, on usable machines other than these."""
        owner = replica_owner(name)
        unusable = self.unusable.union(nodes)
        places = (place for other, place in self.staying().items() if replica_owner(other) == owner)
        if any(unusable.isdisjoint(place.nodes) for place in places):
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
        """Return the names of a replica's machines, for the user."""
        return ", ".join(dict.fromkeys(map(self.host, self.place_of(name).nodes)))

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
        """Return whether a failed replica is worth trying on another machine: there is one, and no other has failed."""
        here = set(self.replicas[name].nodes)
        owner = replica_owner(name)
        used = {node for other, place in self.replicas.items() if replica_owner(other) == owner for node in place.nodes}
        usable = used | {view.node for view in self.nodes if view.room > 0 and view.serves(owner)}
        return bool(usable - here) and not self.failing.keys() - here


def guest_machine(guest: str) -> str:
    """Return the made-up machine id of all processes of a guest."""
    return f"guest {guest}"


def check_target(target: int) -> None:
    """Raise a `ConfigError` unless a run can have this number of replicas."""
    if target < 1:
        what = f"A run cannot have {target} replicas."
        raise ConfigError(what, where="replicas", advice="Ask for 1 or more, or stop the run.")


def rebalance(state: Membership, event: MembershipEvent, now: float) -> tuple[Membership, tuple[MembershipAction, ...]]:
    """Decide which replicas to start and to end after an event. Names of unknown replicas are ignored.

    The given state is not changed. `now` is the coordinator's clock in seconds, and must not go backwards.
    """
    if state.over:
        return state, ()
    state = replace(state, replicas=state.replicas.copy(), guests=state.guests.copy(), failing=state.failing.copy())
    actions: list[MembershipAction] = []
    match event:
        case NodesSeen(nodes, at):
            if nodes:
                gone = {view.node for view in state.nodes} - {view.node for view in nodes}
                actions += [Note(f"machine {state.host(node)} has left Ray's cluster") for node in sorted(gone)]
            state.nodes = nodes
            state.seen = at
            in_use = {node: state.host(node) for place in state.everyone.values() for node in place.nodes}
            state.hosts = in_use | {view.node: view.host for view in nodes}
            for view in nodes:
                if view.draining:
                    _leave(state, view.node, now, actions)
            if nodes:  # an empty list says nothing of the machines
                _age_records(state, now)
                _forget_dead(state, now, actions)
                _abandon_hindrances(state, now, actions)
        case MachinesChecked(answering):
            for node, answers in answering.items():
                _note_answer(state, node, answers, now, actions)
        case GuestArrived(name, width):
            node = guest_machine(replica_guest(name))
            state.guests[name] = Placement(node, ReplicaPhase.STARTING, now, now, (node,) * (width - 1))
            state.hosts = state.hosts | {node: node}
            state.launched += 1
        case ReplicaJoined(first, others):
            for name, places in product((first, *others), (state.replicas, state.guests)):
                if name in places and places[name].phase is ReplicaPhase.STARTING:
                    places[name] = replace(places[name], phase=ReplicaPhase.ACTIVE, since=now)
        case ReplicaGone(name, _, fault):
            place = state.replicas.pop(name, None)
            # One that was leaving has been replaced already, and may have been killed on purpose.
            if place is not None and place.phase is not ReplicaPhase.LEAVING and fault:
                _record_failure(state, place, event, now, actions)
            state.guests.pop(name, None)
        case Contact(name, is_reachable) if name in state.replicas and not state.silent_nodes_of(name):
            state.replicas[name] = replace(state.replicas[name], is_reachable=is_reachable)
            actions.append(Note(f"replica {name} {'replies again' if is_reachable else 'cannot be reached'}"))
        case Stalled(name, phase):
            for places in (state.replicas, state.guests):
                if name in places:
                    places[name] = replace(places[name], stuck_in=phase)
        case Returning(name):
            state.replicas[name] = replace(state.replicas[name], phase=ReplicaPhase.STARTING, since=now)
        case MachinesChosen():
            _choose(state, event)
            _clear_machines(state, now, actions)
        case StepCommitted():
            state.steps += 1
            state.failures = 0
        case ScaleRequested(target, shards):
            state.target = target
            state.failures = 0
            for node, record in state.failing.items():
                state.failing[node] = replace(record, failures=0, retry_at=min(now, record.retry_at))
            state.shards = shards or state.shards
        case Avoid(machines):
            state.avoided |= frozenset(machines)
            for node in machines:
                text = f"machine {state.host(node)} has sent wrong slopes (projected gradients)"
                actions.append(Note(f"{text}, and is avoided until the run is resumed"))
            _clear_machines(state, now, actions)
    if not state.over:
        for owner in state.owners:
            _approach_target(state, owner, now, actions)
    return state, tuple(actions)


def has_room(state: Membership, now: float) -> bool:
    """Return whether all wanted replicas have a machine, and each owner has room for one more."""
    return not state.unfilled() and all(_Room.of(state, owner, now).take() for owner in state.owners)


def _age_records(state: Membership, now: float) -> None:
    """Let the records of machines follow the time. That of a machine which is gone, as by a preemption, is dropped."""
    records = {view.node: state.failing[view.node] for view in state.nodes if view.node in state.failing}
    working = [place for place in state.replicas.values() if place.phase is ReplicaPhase.ACTIVE and place.can_work]
    state.failing = {}
    for node, record in records.items():
        worked = (now - place.since for place in working if node in place.nodes and place.started >= record.retry_at)
        if aged := record.aged(now, max(worked, default=0.0)):
            state.failing[node] = aged


def _choose(state: Membership, event: MachinesChosen) -> None:
    state.excluded = (state.excluded - event.admitted) | event.excluded
    admitted = state.nodes_named(event.admitted)
    state.avoided -= admitted
    state.failing = {node: record for node, record in state.failing.items() if node not in admitted}


def _clear_machines(state: Membership, now: float, actions: list[MembershipAction]) -> None:
    """End the replicas on machines that must have none."""
    for name, place in state.staying().items():
        if state.forbidden.intersection(place.nodes):
            _end(state, name, now, actions)


def _leave(state: Membership, node: str, now: float, actions: list[MembershipAction]) -> None:
    """End the replicas on a machine that is about to be taken away."""
    names = [name for name, place in state.staying().items() if node in place.nodes]
    if names:
        actions.append(Note(f"machine {state.host(node)} is about to be taken away: {', '.join(names)} must leave it"))
        for name in names:
            _end(state, name, now, actions)


def _note_answer(state: Membership, node: str, answers: bool, now: float, actions: list[MembershipAction]) -> None:
    """Note that a machine has fallen silent or answers again, and with it the replicas on it."""
    others = {other: since for other, since in state.silent.items() if other != node}
    state.silent = others if answers else {node: now, **state.silent}
    names = [name for name, place in state.replicas.items() if node in place.nodes]
    for name in names:
        state.replicas[name] = replace(state.replicas[name], is_reachable=not state.silent_nodes_of(name))
    if names:
        news = "answers again" if answers else f"is silent: no work goes to {', '.join(names)} until it answers"
        actions.append(Note(f"machine {state.host(node)} {news}"))


def _forget_dead(state: Membership, now: float, actions: list[MembershipAction]) -> None:
    """End the replicas on silent machines that Ray no longer lists. For an idle replica, no failed call would do so."""
    if dead := state.silent.keys() - {view.node for view in state.nodes}:
        for name in [name for name, place in state.replicas.items() if dead.intersection(place.nodes)]:
            _abandon(state, name, now, actions)
        state.silent = {node: since for node, since in state.silent.items() if node not in dead}


def _abandon_hindrances(state: Membership, now: float, actions: list[MembershipAction]) -> None:
    """End the replicas that have been silent for long, if they block others. There are two such cases.

    - Their shards on live machines hang in a collective, and hold room that a new replica needs.
    - The run is starting, and the others may be waiting for this replica to initialize the trained parameters.
    """
    gone = {node for node, since in state.silent.items() if now - since >= LONG_SILENCE}
    for owner in state.owners if gone else ():
        own = {name: place for name, place in state.replicas.items() if replica_owner(name) == owner}
        broken = [name for name, place in own.items() if gone.intersection(place.nodes)]
        others = sum(place.is_reachable and place.phase is not ReplicaPhase.LEAVING for place in own.values())
        survivors = Counter(name for name in broken for node in own[name].nodes if node not in state.silent)
        free = _Room(state, owner, now, state.unusable).free
        are_needed = others < state.target and free < state.shards <= free + survivors.total()
        is_start = all(place.phase is ReplicaPhase.STARTING for place in own.values())
        for name in broken:
            if (are_needed and survivors[name]) or (is_start and others):
                _abandon(state, name, now, actions)


def _abandon(state: Membership, name: str, now: float, actions: list[MembershipAction]) -> None:
    """End a silent replica. It is marked as leaving, so that its end counts as no failure of its other machines."""
    actions.append(Abandon(name, state.describe_loss(name, state.silent_nodes_of(name))))
    state.replicas[name] = replace(state.replicas[name], phase=ReplicaPhase.LEAVING, since=now)


def _blame(state: Membership, node: str, event: ReplicaGone, now: float, actions: list[MembershipAction]) -> None:
    """Add a failure to a machine's record, and back off or leave the machine out."""
    before = state.failing.get(node, FailingMachine(0, now))
    record = before.with_failure(now, state.steps, event.is_proven)
    host = state.host(node)
    if record.faults > before.faults and record.ban and state.has_other_machine(event.name, [node]):
        record = replace(record, left_out_until=now + record.ban)
        text = f"machine {host} is left out for {record.ban / 60:g} minutes, because replicas keep failing on it"
        actions.append(Note(f"{text}, the last one with: {event.reason}", is_warning=True))
    elif record.retry_at > now:
        text = f"{record.failures} replicas in a row failed on machine {host}, the last one with: {event.reason}"
        actions.append(Note(f"{text}; the next one is started there in {record.retry_at - now:.0f} s"))
    state.failing[node] = record


def _record_failure(
    state: Membership, place: Placement, event: ReplicaGone, now: float, actions: list[MembershipAction]
) -> None:
    """Count a replica's failure against its machines and against the run."""
    for node in dict.fromkeys(event.nodes or place.nodes):
        # Replicas that were started before the last failure may have had the same cause, and count as one.
        if node not in state.failing or place.started >= state.failing[node].retry_at or event.is_proven:
            _blame(state, node, event, now, actions)
    if all(other.started > place.started for other in state.staying().values()):
        if not state.failures:
            state.trying_since = now
        state.failures += 1
    if state.failures >= _MAX_FAILURES and now - state.trying_since >= _MAX_TRYING:
        state.over = True
        text = f"replicas die before they can finish a step, {state.failures} times in a row"
        actions.append(GiveUp(f"{text}; the last one with: {event.reason}"))


def _approach_target(state: Membership, owner: str, now: float, actions: list[MembershipAction]) -> None:
    """End replicas beyond the target, and start missing ones as far as machines have room."""
    own = {name: place for name, place in state.staying().items() if replica_owner(name) == owner}
    staying = {name: place for name, place in own.items() if place.can_work}
    # Active replicas stay rather than starting ones, and old ones rather than new ones.
    order = sorted(staying, key=lambda name: (staying[name].phase is ReplicaPhase.STARTING, staying[name].since))
    for name in reversed(order[state.target :]):
        _end(state, name, now, actions)
    # A stuck replacement gets none itself: the work may be the cause, and would take up all machines.
    stuck = sum(place.is_reachable and not place.can_work for place in own.values())
    room = None
    for number in range(min(state.target, 2 * state.target - stuck) - len(staying)):
        if room is None or number == 1:  # only the first may have had to take a bad machine
            room = _Room.of(state, owner, now)
        if not (nodes := room.take()):
            return
        name = state.next_name(owner)
        state.launched += 1
        state.replicas[name] = Placement(nodes[0], ReplicaPhase.STARTING, now, now, nodes[1:])
        actions.append(Launch(name, nodes[0], nodes[1:]))


class _Room:
    """The free places for the processes of an owner's new replicas, without those on some machines.

    The best machine takes the most of a replica's shards. Ties go to the fewest failures, then the most room, then the
    fewest processes of this run.

    Attributes:
        free: Number of places, of which a machine counts with at most one replica's.
    """

    def __init__(self, state: Membership, owner: str, now: float, without: frozenset[str]) -> None:
        self._shards = state.shards
        self._ranks = _ranked_machines(state, owner, now, without)
        self.free = sum(-rank.minus_shards for rank in self._ranks)
        heapq.heapify(self._ranks)

    @classmethod
    def of(cls, state: Membership, owner: str, now: float) -> _Room:
        """Return the room on usable machines. For an owner without any replica, a bad machine beats none."""
        room = cls(state, owner, now, state.unusable)
        if room.free < state.shards and owner not in map(replica_owner, state.staying()):
            return cls(state, owner, now, state.forbidden)
        return room

    def take(self) -> tuple[str, ...]:
        """Return a machine for each process of a new replica, as few as possible, or none if not all have room."""
        if self.free < self._shards:
            return ()
        nodes: list[str] = []
        changed = []
        while len(nodes) < self._shards:
            rank = heapq.heappop(self._ranks)
            count = min(-rank.minus_shards, self._shards - len(nodes))
            nodes += [rank.node] * count
            self.free += rank.minus_shards
            if (room := -rank.minus_room - count) and rank.failures <= 1:  # a failing one gets one replica at a time
                changed.append(
                    rank._replace(minus_shards=-min(room, self._shards), minus_room=-room, ours=rank.ours + count)
                )
        for rank in changed:
            heapq.heappush(self._ranks, rank)
            self.free -= rank.minus_shards
        return tuple(nodes)


class _Rank(NamedTuple):
    """A machine with room. The best one sorts first."""

    minus_shards: int
    failures: int
    faults: int
    minus_room: int
    ours: int
    node: str


def _ranked_machines(state: Membership, owner: str, now: float, without: frozenset[str]) -> list[_Rank]:
    """Return the machines that can take a process of a new replica now."""
    views = [view for view in state.nodes if view.room > 0 and not view.draining and view.serves(owner)]
    if not views:
        return []
    places = state.replicas.values()
    ours = Counter(node for place in places for node in place.nodes)
    unseen = Counter(node for place in places if place.started >= state.seen for node in place.nodes)
    starting = {node for place in places if place.phase is ReplicaPhase.STARTING for node in place.nodes}
    cut_off = {place.node for place in places if not place.is_reachable and state.silent.keys().isdisjoint(place.nodes)}
    stuck = {node for place in places if place.stuck_in for node in place.nodes}
    unusable = {*without, *state.silent, *cut_off, *stuck}
    ranks = []
    for view in views:
        machine = state.failing.get(view.node, FailingMachine(0, now))
        must_wait = machine.failures > 1 and (now < machine.retry_at or view.node in starting)
        room = view.room - unseen[view.node]
        if room > 0 and not must_wait and view.node not in unusable:
            shards = min(room, state.shards)
            ranks.append(_Rank(-shards, machine.failures, machine.faults, -room, ours[view.node], view.node))
    return ranks


def _end(state: Membership, name: str, now: float, actions: list[MembershipAction]) -> None:
    place = state.replicas[name]
    actions.append(Leave(name) if place.phase is ReplicaPhase.ACTIVE else Cancel(name))
    state.replicas[name] = replace(place, phase=ReplicaPhase.LEAVING, since=now)
