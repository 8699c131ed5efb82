"""Where the processes of a new replica go."""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from itertools import chain
from typing import NamedTuple

from actors.membership.names import replica_owner
from actors.membership.roster import Membership, ReplicaPhase

SPAN_AFTER = 60.0
"""Seconds that an owner without a replica waits for room in one zone. Pods come, and free their room, one by one."""


class _Rank(NamedTuple):
    """A machine with room. The best one sorts first."""

    minus_shards: int
    failures: int
    faults: int
    minus_room: int
    ours: int
    node: str


class Room:
    """The free places for the processes of an owner's new replicas, without those on some machines.

    A replica stays in one zone, but see `zones`. The best machine takes the most of its shards. Ties go to the fewest
    failures, then the most room, then the fewest processes of this run.

    Attributes:
        by_zone: Number of places in each zone, of which a machine counts with at most one replica's.
    """

    def __init__(self, state: Membership, owner: str, now: float, without: frozenset[str]) -> None:
        self._shards = state.shards
        self._ranks = _ranked_machines(state, owner, now, without)
        self.by_zone = {zone: sum(-rank.minus_shards for rank in ranks) for zone, ranks in self._ranks.items()}
        for ranks in self._ranks.values():
            heapq.heapify(ranks)

    @classmethod
    def of(cls, state: Membership, owner: str, now: float) -> Room:
        """Return the room for an owner's next replica. If it is time for that to span zones, all count as one."""
        room = cls.in_zones(state, owner, now)
        has_waited = now - state.split_since.get(owner, now) >= SPAN_AFTER
        if has_waited and room.is_split and owner not in map(replica_owner, state.replicas):
            room._join_zones()
        return room

    @classmethod
    def in_zones(cls, state: Membership, owner: str, now: float) -> Room:
        """Return the room on usable machines.

        For an owner without any replica, sound machines in several zones beat a bad one, and a bad one beats none.
        """
        room = cls(state, owner, now, state.unusable)
        if (room.free >= state.shards and not state.has_zones) or owner in map(replica_owner, state.staying()):
            return room
        _, failing = state.lacking()
        if (sound := cls(state, owner, now, failing)).is_split:
            return sound
        return room if room.free >= state.shards else cls(state, owner, now, state.forbidden)

    @property
    def free(self) -> int:
        """Return the number of places in the zone that has the most."""
        return max(self.by_zone.values(), default=0)

    @property
    def is_split(self) -> bool:
        """Return whether a replica would fit, but into no single zone."""
        return self.free < self._shards <= sum(self.by_zone.values())

    def _join_zones(self) -> None:
        self._ranks = {"": sorted(chain(*self._ranks.values()))}
        self.by_zone = {"": sum(self.by_zone.values())}

    def take(self) -> tuple[str, ...]:
        """Return a machine for each process of a new replica, as few as possible, or none if not all have room."""
        zones = [zone for zone, free in self.by_zone.items() if free >= self._shards]
        if not zones:
            return ()
        zone = min(zones, key=lambda zone: self._ranks[zone][0])
        ranks = self._ranks[zone]
        nodes: list[str] = []
        changed = []
        while len(nodes) < self._shards:
            rank = heapq.heappop(ranks)
            count = min(-rank.minus_shards, self._shards - len(nodes))
            nodes += [rank.node] * count
            self.by_zone[zone] += rank.minus_shards
            if (room := -rank.minus_room - count) and rank.failures <= 1:  # a failing one gets one replica at a time
                changed.append(
                    rank._replace(minus_shards=-min(room, self._shards), minus_room=-room, ours=rank.ours + count)
                )
        for rank in changed:
            heapq.heappush(ranks, rank)
            self.by_zone[zone] -= rank.minus_shards
        return tuple(nodes)


def missing_processes(state: Membership, owner: str, replicas: int, now: float) -> int:
    """Return for how many processes the cluster needs free room, so that this many more replicas can start.

    Places in several zones may add up to a replica, and still hold none. The fullest zone must then be filled up.
    """
    room = Room(state, owner, now, state.unusable)
    if len(room.by_zone) < 2 or room.free >= state.shards:
        return replicas * state.shards
    return max(replicas * state.shards, sum(room.by_zone.values()) + state.shards - room.free)


def _ranked_machines(state: Membership, owner: str, now: float, without: frozenset[str]) -> dict[str, list[_Rank]]:
    """Return the machines of each zone that can take a process of a new replica now."""
    views = [view for view in state.nodes if view.room > 0 and not view.draining and view.serves(owner)]
    if not views:
        return {}
    places = state.replicas.values()
    ours = Counter(node for place in places for node in place.nodes)
    unseen = Counter(node for place in places if place.started >= state.seen for node in place.nodes)
    starting = {node for place in places if place.phase is ReplicaPhase.STARTING for node in place.nodes}
    cut_off = {place.node for place in places if not place.is_reachable and state.silent.keys().isdisjoint(place.nodes)}
    stuck = {node for place in places if place.stuck_in for node in place.nodes}
    unusable = {*without, *state.silent, *cut_off, *stuck, *state.holding}
    ranks = defaultdict[str, list[_Rank]](list)
    for view in views:
        records = state.records_on(view.node)
        failures = max((record.failures for record in records), default=0)
        must_wait = any(one.failures > 1 and (now < one.retry_at or view.node in starting) for one in records)
        room = view.room - unseen[view.node]
        if room > 0 and not must_wait and view.node not in unusable:
            faults = max((record.faults for record in records), default=0)
            rank = _Rank(-min(room, state.shards), failures, faults, -room, ours[view.node], view.node)
            ranks[view.zone or ""].append(rank)
    return ranks
