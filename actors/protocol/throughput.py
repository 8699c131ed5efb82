"""How long some replicas take for a step, if each pass goes to the one that finishes it first, as in `planner`.

`passes_per_step` sizes a batch by this estimate, and `zoray scale` says by it what further replicas will gain.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect
from collections.abc import Sequence
from typing import NamedTuple

from actors.protocol.member import MOST_SWEPT_ROUNDS, Member
from zoray.step.records import Kind

_MOST_PASSES = 8
"""Passes for each process beyond which a batch does not grow for the sake of speeds or pipelines."""

_CHOSEN = 0.95
"""Share of the best throughput that a size needs to be chosen."""

_SAME_END = 1.03
"""A step also gets the passes that make it longer by at most this factor."""

_PLAYED_STEPS = 120
"""Overlapping steps whose mean time is taken. Their times repeat in a pattern, which these contain many times."""


class Timed(NamedTuple):
    """A replica, and its seconds for a round."""

    member: Member
    seconds: float

    def end_of(self, passes: int) -> float:
        """Return the seconds that it takes for a number of passes. Each sweep fills a pipeline anew."""
        sweeps, rest = divmod(passes - 1, self.member.width * MOST_SWEPT_ROUNDS)
        whole = self.member.rounds_for(Kind.PASS, self.member.width * MOST_SWEPT_ROUNDS)
        return (sweeps * whole + self.member.rounds_for(Kind.PASS, rest + 1)) * self.seconds


def best_passes(replicas: Sequence[Timed], least: int, most: int) -> tuple[int, dict[int, float]]:
    """Return the fewest passes from `least` to `most` that are nearly as fast as any, and the throughput of each."""
    processes = sum(replica.member.processes for replica in replicas)
    ends, _ = _planned(replicas, min(most, max(least + processes, _MOST_PASSES * processes)), [0.0] * len(replicas))
    throughput = {passes: passes / ends[passes - 1] for passes in range(least, len(ends) + 1)}
    best = max(throughput.values())
    passes = next(passes for passes in throughput if throughput[passes] >= _CHOSEN * best)
    return bisect(ends, ends[passes - 1] * _SAME_END), throughput


def step_seconds(
    replicas: Sequence[Timed], passes: int, delay: int = 0, commit_seconds: float = 0.0, late_seconds: float = 0.0
) -> float:
    """Return the mean time of a step. Its passes may begin when all but `delay` earlier steps are committed.

    Args:
        late_seconds: Time by which a step's last pass ends later than planned, while other replicas go on.
    """
    free = [0.0] * len(replicas)
    commits = [0.0] * (1 + delay)
    steps = _PLAYED_STEPS if delay else 1
    later = handicap(replicas, passes, delay)
    for _ in range(steps):
        ends, free = _planned(replicas, passes, [max(time, commits[-1 - delay]) for time in free], later)
        commits.append(max(ends[-1] + late_seconds, commits[-1]) + commit_seconds)
    return commits[-1] / steps


def handicap(replicas: Sequence[Timed], passes: int, delay: int) -> float:
    """Return how much sooner a pipeline must finish its first pass of a step than another its next one.

    Each sweep fills the stages anew. With a delay, a pipeline that is left out gets the next step. So two of them do
    better to take a step of two passes each, in turn, than to share every step.
    """
    if not (delay and replicas):
        return 0.0
    share = math.ceil(passes * (1 + delay) / len(replicas))
    rounds = min(share, *(replica.member.stages for replica in replicas)) - 1
    return (rounds + 0.5) * min(replica.seconds for replica in replicas) if rounds else 0.0


def _planned(
    replicas: Sequence[Timed], passes: int, starts: Sequence[float], later: float = 0.0
) -> tuple[list[float], list[float]]:
    """Return when each of some passes ends, and when each replica is free again, if they can begin at `starts`."""
    slots = [(starts[number] + replica.end_of(1) + later, number, 1) for number, replica in enumerate(replicas)]
    heapq.heapify(slots)
    ends: list[float] = []
    free = list(starts)
    while len(ends) < passes:
        end, number, count = slots[0]
        end -= later if count == 1 else 0.0
        free[number] = end
        width = replicas[number].member.width
        ends += [end] * width
        heapq.heapreplace(slots, (starts[number] + replicas[number].end_of(count + width), number, count + width))
    return sorted(ends)[:passes], free
