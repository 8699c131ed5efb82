"""Says how many GPUs or CPUs a run's replicas take, and how many replicas fit. It imports neither Ray nor torch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from actors.membership.roster import Membership
from zoray.plurals import counted
from zoray.schema import RunConfig

ACCELERATOR = "accelerator_type:"
"""Beginning of the resource that Ray gives a machine for the type of its GPUs, as in `accelerator_type:A100`."""

_UNLIMITED = 1 << 16
"""Room for processes that reserve nothing."""


def describe_devices(config: RunConfig, replicas: int, capacity: int | None = None) -> str:
    """Return a text such as "4 replicas × 2 shards = 8 GPUs; the cluster has room for 3 replicas".

    Args:
        capacity: Number of the run's processes that fit on the cluster, if it is known.
    """
    shards = config.memory.shards
    device = "GPU" if config.gpus_per_replica else "CPU"
    per_process = config.gpus_per_replica or config.threads_per_replica
    factors = [counted(replicas, "replica")]
    if shards > 1:
        factors.append(counted(shards, "shard"))
    if shards == 1 or per_process != 1:
        factors.append(_amount(per_process, device))
    text = f"{' × '.join(factors)} = {_amount(replicas * shards * per_process, device)}"
    if config.sites:  # each has its own machines, so the whole cluster's room says nothing
        return f"{text} at each site"
    if capacity is None:
        return text
    fitting = capacity // shards
    text += f"; the cluster has room for {counted(fitting, 'replica')}"
    return text if replicas <= fitting else f"{text}, so {replicas - fitting} will wait for more machines"


def gpu_types(resources: Iterable[str]) -> list[str]:
    """Return the types of GPU among the names of Ray's resources. A placement group repeats one with a suffix."""
    return [
        name.removeprefix(ACCELERATOR) for name in resources if name.startswith(ACCELERATOR) and "_group_" not in name
    ]


def capacity_of(members: Membership) -> int | None:
    """Return how many processes of a run fit on its machines, with those that it has. None if no limit is known."""
    if not members.nodes or any(view.room >= _UNLIMITED for view in members.nodes):
        return None
    unusable = members.unusable
    rooms = {view.node: view.room for view in members.nodes if not (view.draining or view.node in unusable)}
    places = [place for place in members.replicas.values() if place.started < members.seen]  # the others are in `room`
    placed = sum(node in rooms for place in members.replicas.values() for node in place.nodes)
    taken = Counter(node for place in places for node in place.nodes)
    views = (view for view in members.nodes if view.node in rooms)
    return max(placed, usable_places([(view.zone, view.room + taken[view.node]) for view in views], members.shards))


def usable_places(machines: Iterable[tuple[str | None, int]], shards: int) -> int:
    """Return how many of these places replicas can fill. Only a run's single replica may span zones.

    Args:
        machines: The zone of each machine, and the number of processes that fit on it.
    """
    zones: Counter[str] = Counter()
    for zone, places in machines:
        zones[zone or ""] += places
    if len(+zones) < 2:
        return zones.total()
    return max(sum(places // shards * shards for places in zones.values()), min(shards, zones.total()))


def room_for(needs: Mapping[str, float], free: Mapping[str, float]) -> int:
    """Return how many processes with these needs fit into what is free on one machine. Both use Ray's names."""
    return min((_room(free.get(kind, 0.0), need) for kind, need in needs.items() if need > 0), default=_UNLIMITED)


def _room(free: float, need: float) -> int:
    """Return how often a need fits into what is free. Several may share a GPU, but none takes parts of two."""
    slack = 1e-9  # 0.3 / 0.1 is just below 3
    if need >= 1:
        return int(free / need + slack)
    whole, fraction = divmod(free, 1.0)
    return int(whole) * int(1 / need + slack) + int(fraction / need + slack)


def _amount(number: float, noun: str) -> str:
    return f"{number:g} {noun}{'' if number == 1 else 's'}"
