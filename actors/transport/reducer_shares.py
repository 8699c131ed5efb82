"""Which machines have a reducer, and which blocks each sums. No commit depends on it, so it is not recorded."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from actors.membership.roster import Membership
from zoray.step.codecs import columns

MESSAGES_IN_SUM = 16
"""Size of a running sum, in messages."""

REDUCER_MESSAGES = 32
"""Most bytes that a reducer holds for each replica's process on its machine, in messages. Pods have room for that."""

_LEAST_PASSES = 4
"""Passes below which the reducers' replies would cost the coordinator nearly as much as the passes."""

_LEAST_SHARE = 512 << 10
"""Bytes of a step that are worth a reducer."""

_LEAST_SLICE = 64 << 10
"""Bytes of a message that are worth an object of their own."""

_MOST_REDUCERS = 64


def most_reducers(message: int, passes: int) -> int:
    """Return the number of reducers that a step's bytes are worth, or 0 if the coordinator sums them sooner."""
    count = min(_MOST_REDUCERS, passes * message // _LEAST_SHARE, message // _LEAST_SLICE)
    return count if count > 1 and passes >= _LEAST_PASSES else 0


def summing_machines(members: Membership) -> dict[str, int]:
    """Return the machines that may sum, each with its number of replicas' processes.

    A site's passes must not reach another site. So with sites, they are the machines of no site.
    """
    places = [place for place in members.staying().values() if place.is_reachable]
    if len(members.guests) > len(places):  # most passes arrive in the coordinator anyway
        return {}
    if members.sites:
        processes = Counter(view.node for view in members.nodes if not view.sites)
    else:
        processes = Counter(node for place in places for node in place.nodes)
    unfit = members.unusable | set(members.silent) | {view.node for view in members.nodes if view.draining}
    return {machine: count for machine, count in processes.items() if machine not in unfit}


def choose(machines: Mapping[str, int], message: int, passes: int) -> dict[str, int]:
    """Return the machines that get a reducer: the largest."""
    largest = sorted(machines, key=lambda machine: (-machines[machine], machine))[: most_reducers(message, passes)]
    return {machine: machines[machine] for machine in sorted(largest)}


def share_blocks(machines: Mapping[str, int], blocks: int, passes: int) -> dict[str, range]:
    """Return the blocks of each machine, in proportion to its processes, or none if their memory is too small.

    Borders lie between chunks, so that the sums over chunks are the same for any number of reducers.
    """
    processes = sum(machines.values())
    if passes + MESSAGES_IN_SUM > REDUCER_MESSAGES * processes:
        return {}
    chunks = math.ceil(blocks / columns.CHUNK)
    shares = {}
    start = 0
    counted = 0
    for machine, count in machines.items():
        counted += count
        stop = min(blocks, round(chunks * counted / processes) * columns.CHUNK)
        if start < stop:
            shares[machine] = range(start, stop)
        start = stop
    return shares
