"""How many passes a step has with `grow: replicas`: the fewest with which the replicas are nearly as fast as can be.

Equal replicas get equally many passes. Speeds of 8, 3 and 1 get about 8, 3 and 1, and a pipeline enough to be full. A
replica that would add only a few percent gets none. The size changes when the replicas do, or when their speeds make it
clearly worse than another, and not with noise.

The *workers* are the processes for which the batch is sized. A process counts while its replica is active and can work.
There are two exceptions, so that a start, a takeover or a rewind does not change the batch size:

- The replicas with which a coordinator begins count while they are still starting, for two minutes at most.
- While no replica is active, the count stays as it was.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from actors.membership.names import replica_owner
from actors.membership.roster import Membership, Placement, ReplicaPhase
from actors.protocol.assign import timeout
from actors.protocol.member import Member
from actors.protocol.speeds import SETTLED, noise, round_times
from actors.protocol.state import Sizing, State
from actors.protocol.throughput import Timed, best_passes
from zoray.ledger.commits import Pace
from zoray.step.pacing.pace import Pacing
from zoray.step.records import Kind

GRACE_PERIOD = 120.0
"""Seconds after a coordinator has opened its first step, during which its initial replicas count while they start."""

_KEPT = 0.91
_SHRUNK = 0.99
"""Shares of the best throughput: that which a size needs to be kept, and a smaller one to replace it."""

_VERY_LATE = 2.0
"""Multiple of its timeout after which a busy replica no longer counts as a worker, if times have no noise."""

_LOSSES = 4
"""Number of recent losses from which their rate is estimated."""

_COSTLY_LOSSES = 0.05
"""Share of the time that lost passes may cost, before the batch leaves room for them."""

_MOST_ROUNDS = 4
"""Rounds beyond which a step does not grow for that."""


@dataclass(frozen=True, slots=True)
class Workforce:
    """The count of workers.

    Attributes:
        workers: Number of workers of each owner.
        began: Time at which the coordinator opened its first step, or None before that.
    """

    workers: dict[str, int] = field(default_factory=dict)
    began: float | None = None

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


def passes_of(state: State, step: int, now: float) -> int:
    """Return the `workers` of `Pacing.stride` for a step that opens, or is looked ahead to: the passes it should have.

    A step that has begun keeps its number. With sites, it is the smallest that any present site asks for.
    """
    pacing = state.run_settings.pacing
    if pacing is None or pacing.grow != "replicas":
        return 1
    if step in state.guesses and _has_begun(state, step):
        return state.guesses[step].passes
    least = math.ceil(pacing.scheduled(step) / pacing.first.pass_width)
    limit = pacing.limit(state.progress, state.pace.size if state.pace else 0)
    most = max(least, limit.size // pacing.first.pass_width)
    seconds = round_times(state, Kind.PASS, is_cautious=True)
    absent = {state.settings.owner(item) for item in state.left_out if item.kind is Kind.PASS}
    owners = [owner for owner, count in state.workers.items() if count and owner not in absent]
    for owner in owners:
        if workers := _workers(state, owner, seconds, now):
            state.sizings[owner] = _sizing(state, workers, state.sizings.get(owner), least, most, now)
    return min((state.sizings[owner].passes for owner in owners if owner in state.sizings), default=1)


def note_loss(state: State, now: float) -> None:
    """Note that a replica was lost with a pass. Several in one step cost no more than one."""
    if not state.losses or state.losses[-1] < state.opened:
        state.losses = (*state.losses, now)[-_LOSSES:]


def _has_begun(state: State, step: int) -> bool:
    assigned = (item for member in state.members.values() for item in member.assigned)
    return any(item.kind is Kind.PASS and item.step == step for item in (*state.early, *assigned))


def _workers(state: State, owner: str, seconds: Mapping[str, float], now: float) -> list[Timed]:
    """Return an owner's workers, the fastest first. Those that still start count as being like the median one."""
    members = {name: one for name, one in state.members.items() if one.owner == owner and one.status.gets_work}
    workers = [Timed(member, seconds[name] or 1.0) for name, member in members.items()]
    workers.sort(key=lambda worker: worker.seconds)
    typical = workers[len(workers) // 2] if workers else Timed(Member(0), 1.0)
    on_trial = (one for one in state.members.values() if one.owner == owner and one.is_on_trial and not one.is_stuck)
    joined = sum(member.processes for member in (*members.values(), *on_trial))
    starting = (state.workers[owner] - joined) // typical.member.processes
    factor = _VERY_LATE * math.exp(3 * noise(state))
    workers = [worker for worker in workers if not _is_later_than(factor, state, worker.member, now)]
    workers += [Timed(replace(typical.member, times={}), typical.seconds)] * starting
    return sorted(workers, key=lambda worker: worker.seconds)


def _is_later_than(factor: float, state: State, member: Member, now: float) -> bool:
    is_timed = member.kind in state.durations_of(member.owner)
    return is_timed and now - member.since > factor * timeout(state, member)


def _sizing(state: State, workers: list[Timed], before: Sizing | None, least: int, most: int, now: float) -> Sizing:
    """Choose from `least` to `most` passes for some workers, or keep the choice from before."""
    processes = sum(worker.member.processes for worker in workers)
    rounds = _rounds_for_losses(state, workers, now)
    fleet = (processes, least, rounds)
    if rounds:
        workers = workers[1:]
        least = min(most, max(least, rounds * sum(worker.member.width for worker in workers)))
    passes, throughput = best_passes(workers, least, most)
    best = max(throughput.values())
    if before is not None and before.fleet == fleet and throughput.get(before.passes, 0.0) >= _KEPT * best:
        are_timed = all(len(worker.member.times.get(Kind.PASS, ())) >= SETTLED for worker in workers)
        if not (are_timed and passes < before.passes and throughput[passes] >= _SHRUNK * best):
            return before
    return Sizing(passes, fleet)


def _rounds_for_losses(state: State, workers: Sequence[Timed], now: float) -> int:
    """Return the rounds of a step that leaves room for the passes of one lost replica, or 0 if that does not pay.

    Without room, each loss costs all replicas a round. With it, only a loss in a step's last round costs anything. A
    delay has the same effect.
    """
    if state.settings.delay or len(state.losses) < 2:
        return 0
    first, *_, last = state.losses
    interval = max((last - first) / (len(state.losses) - 1), (now - last) / 2)
    cost = workers[len(workers) // 2].seconds / interval if interval else 0.0
    if cost <= _COSTLY_LOSSES or min(cost, 1.0) * len(workers) < 4:  # the room costs one replica's share
        return 0
    return min(_MOST_ROUNDS, math.ceil(cost / 2 / _COSTLY_LOSSES))
