"""How long each replica takes for a round of items. Both the `planner` and `passes_per_step` go by this.

Times vary with the examples too, and a difference between equal replicas would leave some of them idle. So a replica
counts as *typical*, with the median time of its owner's replicas, until its own times differ by more than their noise.
"""

from __future__ import annotations

import math
from collections import defaultdict
from statistics import median_low

from actors.protocol.member import FIRST_DEADLINE, Member
from actors.protocol.messages import Item
from actors.protocol.state import State
from zoray.step.records import Kind

SETTLED = 3
"""Number of passes after which a replica's speed is known. The first one warms it up."""

_CLEARLY = 2.0
"""Multiple of the typical time from which a replica is clearly slow. Its first pass may also take `FIRST_DEADLINE`."""

_RECENT = 15
"""Number of a replica's times from which its speed is estimated."""

_CHANGE = 1.3
_CHANGE_TIMES = 3
"""If this many times in a row are off by this factor, beyond the noise, a replica's earlier times are dropped."""

_NOISE_SAMPLES = 63

_STANDARD_ERRORS = 4.0
_LEAST_RATIO = 1.03
_JITTER = 0.05
"""A replica is typical within these standard errors of the median time, within this ratio, and within these seconds."""


def with_time(state: State, member: Member, kind: Kind, seconds: float) -> dict[Kind, tuple[float, ...]]:
    """Return a replica's `times` with one more, of a round. That of a pass also counts toward the run's `noise`."""
    times = member.times.get(kind, ())
    if kind is Kind.PASS and times and min(times[-1], seconds) > 0:
        state.scatter = (*state.scatter, abs(math.log(seconds / times[-1])))[-_NOISE_SAMPLES:]
    times = (*times, seconds)[-_RECENT:]
    latest = times[-_CHANGE_TIMES:]
    usual = median_low(times)
    factor = _CHANGE * math.exp(noise(state))
    if min(latest) > usual * factor or max(latest) < usual / factor:
        times = latest
    return {**member.times, kind: times}


def as_whole_pass(state: State, member: Member, item: Item, seconds: float) -> float:
    """Return the seconds that a round counts for. A step's last pass may be short, and makes no replica fast.

    A whole pass would have taken at least as long, and at most in proportion. Within these bounds, the replica counts
    as being like the others.
    """
    if item.kind is not Kind.PASS:
        return seconds
    passes = state.settings_of(item).committer.passes
    share = len(passes[item.part]) / len(passes[0]) if item.part < len(passes) else 1.0  # its step may be over
    if not 0 < share < 1:
        return seconds
    longest = seconds * member.rounds / (member.rounds - 1 + share)
    others = (other for other in state.members.values() if other is not member and other.owner == member.owner)
    times = [time for other in others if (time := other.round_time(Kind.PASS)) is not None]
    return min(longest, max(seconds, median_low(times))) if times else longest


def noise(state: State) -> float:
    """Return the share by which the time of a pass varies on one replica: about the standard deviation of its log."""
    return median_low(state.scatter) if state.scatter else 0.0


def round_times(state: State, kind: Kind, is_cautious: bool = False) -> dict[str, float]:
    """Return the seconds that each replica is expected to take for a round of items.

    Args:
        is_cautious: Whether to allow for half as much noise again, and to count a replica that is not `SETTLED` as
            typical unless it is clearly slow.
    """
    members = state.members
    own = {name: median_low(member.times[kind]) for name, member in members.items() if kind in member.times}
    unsettled = {name for name in own if len(members[name].times[kind]) < SETTLED} if is_cautious else set()
    by_owner = defaultdict[str, list[float]](list)
    for name in own.keys() - unsettled or own:
        by_owner[members[name].owner].append(own[name])
    owners = {member.owner for member in members.values()}
    typical = {owner: median_low(by_owner[owner] or [_guess(state, kind, owner)]) for owner in owners}
    expected = {name: typical[member.owner] for name, member in members.items()}
    spread = _STANDARD_ERRORS * noise(state) * (1.5 if is_cautious else 1.0)
    for name, seconds in own.items():
        usual = expected[name]
        if abs(seconds - usual) <= _JITTER:
            continue
        count = len(members[name].times[kind])
        ratio = max(_LEAST_RATIO, math.exp(spread / math.sqrt(count)))
        if name in unsettled:
            differs = seconds > usual * max(ratio, _CLEARLY) + FIRST_DEADLINE * (count == 1)
        else:
            differs = not usual / ratio <= seconds <= usual * ratio
        if differs:
            expected[name] = seconds
    return expected


def _guess(state: State, kind: Kind, owner: str) -> float:
    """Return the seconds of a round that none of an owner's present replicas has run."""
    durations = state.durations_of(owner)
    if kind is Kind.DIGEST:
        return median_low(durations.get(kind) or (0.0,))
    return median_low(durations.get(kind) or durations.get(Kind.PASS) or durations.get(Kind.EVAL) or (FIRST_DEADLINE,))
