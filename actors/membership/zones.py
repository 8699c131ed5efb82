"""When a replica may span zones, and when it leaves them again.

Clouds bill the traffic between zones, so `room` keeps a replica's shards in one. But an owner without any replica would
wait forever beside two machines in two zones. After `SPAN_AFTER`, its one replica spans them. That replica ends as soon
as one zone can hold its successor, and until then the autoscaler is asked for the missing machine.
"""

from __future__ import annotations

from collections import Counter

from actors.membership.names import replica_owner
from actors.membership.room import Room
from actors.membership.roster import Membership, ReplicaPhase


def zones_of(state: Membership, name: str) -> list[str]:
    """Return the zones of a replica's live machines."""
    nodes = state.replicas[name].nodes
    return sorted({view.zone or "" for view in state.nodes if view.node in nodes})


def spanning(state: Membership) -> list[str]:
    """Return the replicas that start or work in several zones."""
    if not state.has_zones:
        return []
    zones = {view.node: view.zone or "" for view in state.nodes}
    places = state.staying().items()
    return [name for name, place in places if len({zones[node] for node in place.nodes if node in zones}) > 1]


def note_split_owners(state: Membership, now: float) -> None:
    """Note since when each owner has had no replica, and room for one only across zones."""
    idle = set(state.owners).difference(map(replica_owner, state.replicas)) if state.has_zones else ()
    split = (owner for owner in idle if Room.in_zones(state, owner, now).is_split)
    state.split_since = {owner: state.split_since.get(owner, now) for owner in split}


def can_regroup(state: Membership, name: str, now: float) -> bool:
    """Return whether a spanning replica should end, because one zone could then hold another.

    It goes on while another replica starts, and is not given up for machines on which replicas have failed.
    """
    owner = replica_owner(name)
    others = (place for other, place in state.staying().items() if other != name and replica_owner(other) == owner)
    if any(place.phase is ReplicaPhase.STARTING for place in others) or not state.replicas[name].can_work:
        return False
    doubted = {view.node for view in state.nodes if state.records_on(view.node)}
    room = Room(state, owner, now, state.unusable | doubted)
    return max(_places_without(state, name, room).values()) >= state.shards


def places_to_regroup(state: Membership, name: str, now: float) -> int:
    """Return for how many processes the cluster needs free room, so that a spanning replica can move into one zone."""
    room = Room(state, replica_owner(name), now, state.unusable)
    return sum(room.by_zone.values()) + max(0, state.shards - max(_places_without(state, name, room).values()))


def _places_without(state: Membership, name: str, room: Room) -> Counter[str]:
    """Return the free places of each zone after the end of a replica."""
    zones = {view.node: view.zone or "" for view in state.nodes}
    return Counter(room.by_zone) + Counter(zones[node] for node in state.replicas[name].nodes if node in zones)
