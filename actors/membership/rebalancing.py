"""Which replicas there are, and on which machines: `rebalance(state, event, now) -> (state, actions)`, a pure function.

A replica that fails is replaced at once. If replicas keep failing on one device, its machine gets one new replica at a
time, and then the device gets none for a while (`machine_record`). The run ends if its replicas die faster than they
can work: its oldest replica has failed ten times, over three minutes or more, without a step in between.

Ray chooses the GPUs of a process. So each new replica tells which it has got, and is ended if one is barred. The run
then has a placeholder hold that GPU, and the machine's other GPUs train.

Ray takes about a minute to report a silent machine as dead. So an unreachable replica gets its replacement before that,
if another machine has room. If the replica replies again, the replacement is ended. The silent replica itself is kept
until Ray reports its machine, unless it has been silent for long and blocks others (`_abandon_hindrances`). A stuck
replica gets its replacement in the same way.

Guests start their replicas themselves. These are only listed here, and do not count toward the target.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from itertools import chain, product

from actors.membership import zones
from actors.membership.machine_record import Avoid, FailingMachine
from actors.membership.messages import (
    Abandon,
    Cancel,
    GiveUp,
    GpusHeld,
    GpusTold,
    GuestArrived,
    Hold,
    Launch,
    Leave,
    MachinesChecked,
    MachinesChosen,
    MembershipAction,
    MembershipEvent,
    NodesSeen,
    Note,
    ReplicaGone,
    ReplicaJoined,
    Returning,
    ScaleRequested,
    Stalled,
    StepCommitted,
)
from actors.membership.names import replica_guest, replica_owner
from actors.membership.room import Room
from actors.membership.roster import Membership, NodeView, Placement, ReplicaPhase, gpu_of, guest_machine, machine_of
from zoray.errors import ConfigError

_MAX_FAILURES = 10
"""Failures of the oldest replica, without a step in between, that end the run."""

_SLOWER = 1.3
"""Factor at and above which a replica's time for a pass counts as longer than another's."""

_MAX_TRYING = 180.0
"""Seconds for which replicas must have failed without a step before the run ends."""

_KEPT_RECORDS = 256
"""Most records of devices that Ray no longer has."""

SILENCE_TIMEOUT = 1.5
"""Seconds without an answer after which a machine is silent. A mistake costs only a repeated pass."""

LONG_SILENCE = 10.0
"""Seconds of being silent, beyond `SILENCE_TIMEOUT`, after which a machine is no longer expected back."""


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
            _note_nodes(state, nodes, at)
            for view in nodes:
                if view.draining:
                    _leave(state, view.node, now, actions)
            if nodes:  # an empty list says nothing of the machines
                _age_records(state, now)
                _forget_dead(state, now, actions)
                _abandon_hindrances(state, now, actions)
                zones.note_split_owners(state, now)
        case MachinesChecked(answering):
            for node, answers in answering.items():
                _note_answer(state, node, answers, now, actions)
        case GpusTold(name, gpus) if name in state.replicas:
            _note_gpus(state, name, gpus, now, actions)
        case GpusHeld(node):
            state.holding -= {node}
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
        case ScaleRequested(target, shards, outdates, seconds):
            state.outdated |= frozenset(state.replicas if outdates else ())
            state.pass_seconds = dict(seconds)
            state.target = target
            state.failures = 0
            for device, record in state.failing.items():
                state.failing[device] = replace(record, failures=0, retry_at=min(now, record.retry_at))
            state.shards = shards or state.shards
        case Avoid(devices):
            state.avoided |= frozenset(devices)
            for device in devices:
                text = f"{state.describe(device)} has sent wrong slopes (projected gradients), and is avoided"
                actions.append(Note(text + _cordon_advice(state, device)))
            _clear_machines(state, now, actions)
    if not state.over:
        _hold_barred_gpus(state, actions)
        for owner in state.owners:
            _approach_target(state, owner, now, actions)
        if isinstance(event, NodesSeen):
            _regroup(state, now, actions)
    return state, tuple(actions)


def has_room(state: Membership, now: float) -> bool:
    """Return whether all wanted replicas have a machine, and each owner has room for one more."""
    return not state.unfilled() and all(Room.of(state, owner, now).take() for owner in state.owners)


def _note_nodes(state: Membership, nodes: tuple[NodeView, ...], at: float) -> None:
    """Take over a look at the nodes. What is known of one that is gone stays while it has a replica."""
    state.nodes = nodes
    state.seen = at
    in_use = {node: state.host(node) for place in state.everyone.values() for node in place.nodes}
    state.hosts = in_use | {view.node: view.host for view in nodes}
    if nodes:
        machines = {view.node: view.machine for view in nodes if view.machine} | dict(state.machines)
        state.machines = {node: name for node, name in machines.items() if node in state.hosts}
        state.gpus = {node: gpus for node, gpus in state.gpus.items() if node in state.hosts}
        state.is_on_kubernetes |= any(view.machine not in ("", view.host) for view in nodes)


def _note_gpus(
    state: Membership, name: str, told: tuple[tuple[str, ...], ...], now: float, actions: list[MembershipAction]
) -> None:
    """Note the GPUs of a replica, and end it if one is barred. For a run without any other, a bad GPU beats none."""
    place = state.replicas[name]
    gpus = tuple(tuple(state.gpu_name(node, gpu) for gpu in own) for node, own in zip(place.nodes, told, strict=True))
    state.replicas[name] = replace(place, gpus=gpus)
    for node, own in zip(place.nodes, gpus, strict=True):
        state.gpus = {**state.gpus, node: state.gpus.get(node, frozenset()).union(own)}
    barred = state.barred.intersection(chain(*gpus))
    is_forbidden = barred & (state.avoided | state.excluded)
    if place.phase is ReplicaPhase.STARTING and barred and (is_forbidden or state.has_other_machine(name, barred)):
        actions.append(Cancel(name, f"Ray has given it the {state.describe(min(barred))}, which is left out"))
        state.replicas[name] = replace(state.replicas[name], phase=ReplicaPhase.LEAVING, since=now)
        state.held = {node: held - barred if node in place.nodes else held for node, held in state.held.items()}


def _hold_barred_gpus(state: Membership, actions: list[MembershipAction]) -> None:
    """Hold the barred GPUs that no replica has any more. A node without others stays idle, and so can be removed."""
    barred = state.barred
    if not state.held and not any(map(gpu_of, barred)):
        return
    in_use = {gpu for place in state.replicas.values() for gpu in chain(*place.gpus)}
    unusable = state.unusable
    forbidden = state.forbidden
    for node in sorted((state.gpus.keys() | state.held.keys()) - state.holding - state.silent.keys()):
        gpus = state.gpus.get(node, frozenset()) & barred - in_use
        if node in unusable:  # a run without any other may still take one that is only left out
            gpus = frozenset() if node in forbidden else gpus & (state.avoided | state.excluded)
        if gpus != state.held.get(node, frozenset()):
            state.held = {other: held for other, held in {**state.held, node: gpus}.items() if held}
            state.holding |= {node}
            actions.append(Hold(node, gpus))


def _age_records(state: Membership, now: float) -> None:
    """Let the records of devices follow the time."""
    if not state.failing:
        return
    present = {name for view in state.nodes for name in (state.machine(view.node), *state.gpus.get(view.node, ()))}
    absent = [name for name, record in state.failing.items() if name not in present and record.outlasts_its_node]
    present.update(absent[-_KEPT_RECORDS:])
    records = {device: record for device, record in state.failing.items() if device in present}
    worked = dict.fromkeys(records, 0.0)
    for place in state.replicas.values():
        if place.phase is ReplicaPhase.ACTIVE and place.can_work:
            for device in records.keys() & {*map(state.machine, place.nodes), *chain(*place.gpus)}:
                if place.started >= records[device].retry_at:
                    worked[device] = max(worked[device], now - place.since)
    state.failing = {device: aged for device, record in records.items() if (aged := record.aged(now, worked[device]))}


def _choose(state: Membership, event: MachinesChosen) -> None:
    """Exclude and admit what the user has named. To admit a machine is to admit its GPUs too."""
    nodes = state.nodes_named(event.admitted)
    admitted = event.admitted.union(map(state.machine, nodes), *(state.gpus.get(node, ()) for node in nodes))

    def stays(device: str) -> bool:
        return device not in admitted and machine_of(device) not in event.admitted

    state.excluded = frozenset(filter(stays, state.excluded)) | event.excluded
    state.avoided = frozenset(filter(stays, state.avoided))
    state.failing = {device: record for device, record in state.failing.items() if stays(device)}


def _clear_machines(state: Membership, now: float, actions: list[MembershipAction]) -> None:
    """End the replicas on devices that must have none."""
    forbidden = state.forbidden | state.excluded
    for name, place in state.staying().items():
        if not forbidden.isdisjoint(chain(place.nodes, *place.gpus)):
            _end(state, name, now, actions)


def _cordon_advice(state: Membership, device: str) -> str:
    """Return the end of a message about a faulty device: how to keep further pods off it."""
    machine = machine_of(device)
    return f". To keep new pods off it, run `kubectl cordon {machine}`" if machine in state.nodes_to_cordon() else ""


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
        free = Room(state, owner, now, state.unusable).free
        are_needed = others < state.target and free < state.shards <= free + survivors.total()
        is_start = all(place.phase is ReplicaPhase.STARTING for place in own.values())
        for name in broken:
            if (are_needed and survivors[name]) or (is_start and others):
                _abandon(state, name, now, actions)


def _abandon(state: Membership, name: str, now: float, actions: list[MembershipAction]) -> None:
    """End a silent replica. It is marked as leaving, so that its end counts as no failure of its other machines."""
    actions.append(Abandon(name, state.describe_loss(name, state.silent_nodes_of(name))))
    state.replicas[name] = replace(state.replicas[name], phase=ReplicaPhase.LEAVING, since=now)


def _blame(
    state: Membership, device: str, place: Placement, event: ReplicaGone, now: float, actions: list[MembershipAction]
) -> None:
    """Add a failure to a device's record, and back off or leave the device out."""
    before = state.failing.get(device, FailingMachine(0, now))
    # Replicas that were started before the last failure may have had the same cause, and count as one.
    if device in state.failing and place.started < before.retry_at and not event.is_proven:
        return
    counts_twice = event.is_proven or _blocks_other_gpus(state, device, place, event.name)
    record = replace(before.with_failure(now, state.steps, counts_twice), has_hung=bool(place.stuck_in))
    name = state.describe(device)
    if record.faults > before.faults and record.ban and state.has_other_machine(event.name, [device]):
        record = replace(record, left_out_until=now + record.ban)
        text = f"{name} is left out for {record.ban / 60:g} minutes, because replicas keep failing on it"
        state.failing[device] = record
        text += f", the last one with: {event.reason.rstrip('.')}{_cordon_advice(state, device)}"
        actions.append(Note(text, is_warning=True))
    elif record.retry_at > now:
        text = f"{record.failures} replicas in a row failed on {name}, the last one with: {event.reason}"
        actions.append(Note(f"{text}; the next one is started there in {record.retry_at - now:.0f} s"))
    state.failing[device] = record


def _blocks_other_gpus(state: Membership, device: str, place: Placement, name: str) -> bool:
    """Return whether a GPU fails again within a step in which no other replica's has, and there is another.

    Ray would give it to each successor, so only leaving it out shows whether the GPU or the work is at fault.
    """
    failed = {other for other, record in state.failing.items() if record.counted_at == state.steps}
    is_alone = device in failed and failed.issubset(state.devices_of(place))
    return bool(gpu_of(device)) and is_alone and state.has_other_machine(name, [device])


def _devices_at_fault(state: Membership, place: Placement, event: ReplicaGone) -> list[str]:
    """Return the devices that a failure counts against.

    A GPU's machine is among them if another of its GPUs is left out already, and no replica works on it.
    """
    ranks = event.ranks or [rank for rank, node in enumerate(place.nodes) if node in event.nodes]
    devices = state.devices_of(place, ranks)
    working = (other for other in state.replicas.values() if other.phase is ReplicaPhase.ACTIVE)
    sound = {machine_of(device) for other in working for device in chain(*other.gpus)}
    doubted = {machine_of(device) for device in state.faulty.difference(devices) if gpu_of(device)} - sound
    return [*devices, *sorted(doubted.intersection(map(machine_of, filter(gpu_of, devices))))]


def _record_failure(
    state: Membership, place: Placement, event: ReplicaGone, now: float, actions: list[MembershipAction]
) -> None:
    """Count a replica's failure against its devices and against the run."""
    for device in _devices_at_fault(state, place, event):
        _blame(state, device, place, event, now, actions)
    # A site whose replicas cannot start is away, and `site_timeout` ends the wait for it. One that joins is back.
    site = replica_owner(event.name) if place.phase is ReplicaPhase.ACTIVE else ""
    peers = (other for name, other in state.staying().items() if site in ("", replica_owner(name)))
    if all(other.started > place.started for other in peers):
        if not state.failures:
            state.trying_since = now
        state.failures += 1
    if state.failures >= _MAX_FAILURES and now - state.trying_since >= _MAX_TRYING:
        state.over = True
        whose = f" of site {site}" if site else ""
        text = f"replicas{whose} die before they can finish a step, {state.failures} times in a row"
        actions.append(GiveUp(f"{text}; the last one with: {event.reason}"))


def _rank_to_stay(state: Membership, places: Mapping[str, Placement], name: str) -> tuple[bool, bool, int, float]:
    """Return what sorts first the replicas of the present `memory`, and then active, fast and old ones."""
    place = places[name]
    fastest = min(state.pass_seconds.values(), default=1.0)
    slowness = int(math.log(state.pass_seconds.get(name, fastest) / fastest, _SLOWER))
    is_outdated = name in state.outdated or len(place.nodes) != state.shards
    return is_outdated, place.phase is ReplicaPhase.STARTING, slowness, place.since


def _approach_target(state: Membership, owner: str, now: float, actions: list[MembershipAction]) -> None:
    """End replicas beyond the target, and start missing ones as far as machines have room."""
    own = {name: place for name, place in state.staying().items() if replica_owner(name) == owner}
    staying = {name: place for name, place in own.items() if place.can_work}
    order = sorted(staying, key=partial(_rank_to_stay, state, staying))
    for name in reversed(order[state.target :]):
        _end(state, name, now, actions)
    # A stuck replacement gets none itself: the work may be the cause, and would take up all machines.
    stuck = sum(place.is_reachable and not place.can_work for place in own.values())
    room = None
    for number in range(min(state.target, 2 * state.target - stuck) - len(staying)):
        if room is None or number == 1:  # only the first may have had to take a bad machine
            room = Room.of(state, owner, now)
        if not (nodes := room.take()):
            return
        name = state.next_name(owner)
        state.launched += 1
        state.replicas[name] = Placement(nodes[0], ReplicaPhase.STARTING, now, now, nodes[1:])
        actions.append(Launch(name, nodes[0], nodes[1:]))


def _regroup(state: Membership, now: float, actions: list[MembershipAction]) -> None:
    """End each replica that spans zones, if its successor need not."""
    for name in zones.spanning(state):
        if zones.can_regroup(state, name, now):
            actions.append(Note(f"one zone now has room for a whole replica, which replaces {name}"))
            _end(state, name, now, actions)


def _end(state: Membership, name: str, now: float, actions: list[MembershipAction]) -> None:
    place = state.replicas[name]
    actions.append(Leave(name) if place.phase is ReplicaPhase.ACTIVE else Cancel(name))
    state.replicas[name] = replace(place, phase=ReplicaPhase.LEAVING, since=now)
