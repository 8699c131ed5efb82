"""How many processes a batch with `grow: replicas` is made for: its workers.

A process counts while its replica works and can be reached. A pass for any other would make the rest wait for a second
round. There are two exceptions, so that a start, a takeover and a rollback change no step's size: the replicas with
which a coordinator begins count while they start, for two minutes at most, and the number stays while no replica works.
Processes that are so slow that a step should not wait for them do not count.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

from zoray._core.ledger.commits import Pace
from zoray._core.pacing.pace import Pacing
from zoray._core.protocol.member import FIRST_DEADLINE, Member
from zoray._core.protocol.membership import Membership, Placement, ReplicaPhase
from zoray._core.protocol.messages import Kind, replica_owner

GRACE_PERIOD = 120.0
"""Seconds from a coordinator's first step for which the replicas that were starting then count."""

_SLOWER = 1.5
_JITTER = 1.0
"""Factor, and further seconds, by which a replica may be slower than the others without any effect on the batch."""


@dataclass(frozen=True, slots=True)
class Workforce:
    """The processes that count.

    Attributes:
        workers: Their number for each owner.
        began: Time at which the coordinator has opened its first step, if it has.
    """

    workers: dict[str, int] = field(default_factory=dict)
    began: float | None = None

    @classmethod
    def beginning_with(cls, workers: Mapping[str, int], now: float) -> Workforce:
        """Return the workforce of a coordinator that has made its first step for these workers."""
        return cls(dict(workers), now)

    def following(self, members: Membership, now: float) -> Workforce:
        """Return the workforce after any change of the membership. Time alone changes it too."""
        return replace(self, workers={owner: self._of_owner(members, owner, now) for owner in members.all_owners})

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

    def _of_owner(self, members: Membership, owner: str, now: float) -> int:
        everyone = members.staying() | members.guests
        places = [place for name, place in everyone.items() if replica_owner(name) == owner and place.is_reachable]
        if self.began is None:
            return _processes(places)
        before = self.workers.get(owner, 0)
        working = [place for place in places if place.phase is ReplicaPhase.ACTIVE]
        if not working:
            return before
        first = [place for place in places if place.phase is ReplicaPhase.STARTING and place.started <= self.began]
        expected = working + first if now - self.began < GRACE_PERIOD else working
        return max(_processes(working), min(_processes(expected), before))


def _processes(places: Sequence[Placement]) -> int:
    return sum(len(place.nodes) for place in places)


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
