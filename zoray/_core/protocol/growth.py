"""Counts the *workers*: the processes for which `grow: replicas` sizes the batch, so that all get equally many passes.

A process counts while its replica is active and can work. If the batch had a pass for any other process, the rest
would have to run it in an extra round. For the same reason, very slow processes do not count (`slow_processes`).

There are two exceptions, so that a start, a takeover or a rewind does not change the batch size:

- The replicas with which a coordinator begins count while they are still starting, for two minutes at most.
- While no replica is active, the count stays as it was.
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
"""Seconds after a coordinator has opened its first step, during which its initial replicas count while they start."""

_SLOWER = 1.5
_JITTER = 1.0
"""A replica may take `_SLOWER` times as long as the others, plus `_JITTER` seconds, and still count as a worker."""


@dataclass(frozen=True, slots=True)
class Workforce:
    """The count of workers.

    Attributes:
        workers: Number of workers of each owner.
        began: Time at which the coordinator opened its first step, or None before that.
    """

    workers: dict[str, int] = field(default_factory=dict)
    began: float | None = None

    @classmethod
    def beginning_with(cls, workers: Mapping[str, int], now: float) -> Workforce:
        """Return the workforce of a coordinator that has sized its first step for these workers."""
        return cls(dict(workers), now)

    def following(self, members: Membership, now: float) -> Workforce:
        """Return the count for the current membership. It also changes with time alone, when `GRACE_PERIOD` ends."""
        return replace(self, workers={owner: self._of_owner(members, owner, now) for owner in members.all_owners})

    def first_workers(
        self, members: Membership, pacing: Pacing | None, step: int, last: Pace | None, before_last: Pace | None
    ) -> dict[str, int]:
        """Return the workers for a coordinator's first step, which is opened before any replica is active.

        The count is inferred from the size of the ledger's last step, so that a resume or a takeover keeps the batch
        size. It is never more than the run now wants.

        Args:
            last, before_last: Paces of the last two commits.
        """
        # Step 0 always has the initial batch size, so it says nothing about the number of workers.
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
        places = [place for name, place in everyone.items() if replica_owner(name) == owner and place.can_work]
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
    """Return the number of processes that are so slow that the run has more throughput without them.

    A step with one pass for each process lasts as long as its slowest pass. Take three processes that need 2 s and one
    that needs 10 s: all four run 0.4 passes a second, and the three alone 1.5. So the result is 1.

    Noise in the times must not change the batch. So a replica's best recent time is compared with the others' worst.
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
    """Accumulate the processes in sorted pairs of (seconds, processes): [(1, 2), (5, 1)] gives [(1, 2), (5, 3)]."""
    return list(zip((seconds for seconds, _ in replicas), accumulate(width for _, width in replicas), strict=True))


def _best_time(member: Member, now: float) -> float:
    """Return an optimistic estimate of a replica's seconds for a pass. It may be negative for a new replica."""
    times = member.times.get(Kind.PASS, ())
    if len(times) > 1:
        return min(times)
    so_far = now - member.since if member.kind is Kind.PASS else 0.0
    return (times[0] if times else so_far) - FIRST_DEADLINE  # a first pass warms the replica up
