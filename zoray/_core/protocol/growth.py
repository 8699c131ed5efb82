"""How many processes a batch with `grow: replicas` is made for: its workers.

A process counts from when its replica works, and for as long as it or a successor has a machine. So a kill, a rollback
and a slow start change no step's size. Without a machine it counts for two more minutes, unless the user has asked for
fewer replicas. A new run counts the replicas that are starting too. A guest's process counts while it works, and for
those two minutes if it is lost. Processes that are so slow that a step should not wait for them do not count.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

from zoray._core.ledger.commits import Pace
from zoray._core.pacing.pace import Pacing
from zoray._core.protocol.member import FIRST_DEADLINE, Member
from zoray._core.protocol.membership import GRACE_PERIOD, Membership, Placement, ReplicaPhase
from zoray._core.protocol.messages import Kind, replica_owner

_MAX_ATTEMPTS = 3
"""Failures in a row on a machine, after which a replica that starts there is not expected to work."""

_SLOWER = 1.5
_JITTER = 1.0
"""Factor, and further seconds, by which a replica may be slower than the others without any effect on the batch."""


@dataclass(frozen=True, slots=True)
class Workforce:
    """The processes that count.

    Attributes:
        last_placed: For each owner, the last time at which each of its processes had a machine, latest first.
        has_begun: Whether the coordinator has opened a step.
    """

    last_placed: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    has_begun: bool = False

    @classmethod
    def beginning_with(cls, workers: Mapping[str, int], now: float) -> Workforce:
        """Return the workforce of a coordinator that has made its first step for these workers."""
        return cls({owner: (now,) * count for owner, count in workers.items()}, has_begun=True)

    @property
    def workers(self) -> dict[str, int]:
        """Return the number of each owner's processes."""
        return {owner: len(times) for owner, times in self.last_placed.items()}

    def following(self, members: Membership, now: float) -> Workforce:
        """Return the workforce after any change of the membership. Time alone changes it too."""
        return replace(self, last_placed={owner: self._of_owner(members, owner, now) for owner in members.all_owners})

    def first_workers(
        self, members: Membership, pacing: Pacing | None, step: int, last: Pace | None, before_last: Pace | None
    ) -> dict[str, int]:
        """Return the workers of a coordinator's first step, which is opened before any replica works.

        These are as many as the ledger's last step was made for, if the run still wants that many.

        Args:
            last, before_last: Paces of the last two commits.
        """
        # Step 0 has the first size whatever the workers, so it tells nothing of them.
        if step <= 1 or pacing is None or pacing.first.size_key is None:
            return self.workers
        following = replace(pacing, grow="replicas")
        of_guests = sum(len(place.nodes) for place in members.guests.values())
        for count in range(members.target * members.shards * bool(members.owners) + of_guests, 0, -1):
            if following.stride(step - 1, before_last, count).extent.size == (last or pacing.first).size:
                return dict.fromkeys(members.all_owners, count)
        return self.workers

    def _of_owner(self, members: Membership, owner: str, now: float) -> tuple[float, ...]:
        places = [
            place
            for name, place in members.staying().items()
            if replica_owner(name) == owner and _is_dependable(members, place)
        ]
        missing = members.target - len(places) if owner in members.owners else 0
        lost = sum(other == owner and now - time < GRACE_PERIOD for other, time in members.lost_guests)
        places += [place for name, place in members.guests.items() if replica_owner(name) == owner]
        placed = sum(len(place.nodes) for place in places)
        working = sum(len(place.nodes) for place in places if place.phase is ReplicaPhase.ACTIVE)
        wanted = placed + missing * members.shards + lost
        counted = self.last_placed.get(owner, ())[:wanted]
        present = max(working, min(placed, len(counted))) if self.has_begun else placed
        return (now,) * present + tuple(time for time in counted[present:] if now - time < GRACE_PERIOD)


def _is_dependable(members: Membership, place: Placement) -> bool:
    """Return whether a replica works or can be expected to. One that cannot be reached may have a successor already."""
    if place.phase is ReplicaPhase.STARTING:
        return all(members.failing[node].failures <= _MAX_ATTEMPTS for node in place.nodes if node in members.failing)
    return place.is_reachable


def slow_processes(members: Sequence[Member], now: float) -> int:
    """Return the number of processes without which a step of one pass for each would make more passes a second.

    Chance must not change the batch. So a replica is slow only if its best recent time loses to the others' worst.
    """
    worst = sorted((max(member.times[Kind.PASS]), member.width) for member in members if Kind.PASS in member.times)
    best = sorted((_best_time(member, now), member.width) for member in members)
    if not worst:
        return 0
    round_time, processes = min(_with_all_faster(worst), key=lambda pair: pair[0] / pair[1])  # most passes a second
    kept = max(
        count
        for seconds, count in _with_all_faster(best)
        if seconds <= round_time * max(_SLOWER, count / processes) + _JITTER
    )
    return sum(member.width for member in members) - kept


def _with_all_faster(replicas: list[tuple[float, int]]) -> list[tuple[float, int]]:
    """Take ascending pairs of seconds and processes, and add to each pair the processes of those before it."""
    return list(zip((seconds for seconds, _ in replicas), accumulate(width for _, width in replicas), strict=True))


def _best_time(member: Member, now: float) -> float:
    """Return the least seconds that a replica needs for a pass, as far as that is known."""
    times = member.times.get(Kind.PASS, ())
    if len(times) > 1:
        return min(times)
    so_far = now - member.asked_at if member.kind is Kind.PASS else 0.0
    return (times[0] if times else so_far) - FIRST_DEADLINE  # a first pass warms the replica up
