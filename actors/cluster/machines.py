"""The machines of the Ray cluster: their names, and which have room for a replica."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

import ray
from ray.util.placement_group import placement_group_table

from actors.cluster.ray_private import draining_nodes, free_by_machine
from actors.membership.room import SPAN_AFTER
from actors.membership.roster import NODE_LABEL, ZONE_LABEL, NodeView
from actors.metrics.device_count import ACCELERATOR, room_for
from zoray.errors import ResourceError
from zoray.schema.sites import SITE_LABEL

_HEAD = "node:__internal_head__"
"""The resource that only the head has."""

ACCELERATOR_SHARE = 0.001
"""How much of the resource `ACCELERATOR` a process needs, as with Ray's own option. A machine has 1."""


def live_nodes() -> list[dict[str, Any]]:
    """Return the entries of `ray.nodes()` whose machines are alive."""
    return [node for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]


def find_machines(needs: Mapping[str, float]) -> tuple[NodeView, ...]:
    """Return the live machines, and how many more processes fit on each.

    Args:
        needs: CPUs and GPUs of one process, by Ray's names. Kinds of which it needs none do not count.
    """
    free = free_resources()
    draining = draining_nodes()
    nodes = live_nodes()
    hosts = Counter(node["NodeManagerHostname"] for node in nodes)
    views = []
    for node in nodes:
        name = node["NodeID"]
        host = node["NodeManagerHostname"]
        labels = node.get("Labels", {})
        machine = labels.get(NODE_LABEL) or (host if hosts[host] == 1 else "")
        room = room_for(needs, free.get(name, {}))
        gpus = int(node["Resources"].get("GPU", 0))
        views.append(
            NodeView(name, room, name in draining, host, sites_of(node), machine, gpus, labels.get(ZONE_LABEL))
        )
    return tuple(views)


def free_resources() -> dict[str, dict[str, float]]:
    """Return what is free on each machine, by its id.

    With Ray's public functions alone it is an upper bound. A replica that then finds its room taken looks for another.
    """
    if (free := free_by_machine()) is not None:
        return free
    free = {node["NodeID"]: dict(node["Resources"]) for node in live_nodes()}
    for _, node, bundle in _reservations():
        for kind in bundle.keys() & free.get(node, {}).keys():
            free[node][kind] -= bundle[kind]
    in_all = ray.available_resources()
    return {node: {kind: min(own[kind], in_all.get(kind, 0.0)) for kind in own} for node, own in free.items()}


def _reservations() -> Iterator[tuple[str, str, dict[str, float]]]:
    """Yield each bundle that a placement group holds: the group's name, the machine's id, and the resources."""
    for group in placement_group_table().values():
        if group["state"] == "CREATED":
            for index, bundle in group["bundles"].items():
                yield group["name"], group["bundles_to_node_id"][index], bundle


def sites_of(node: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the site in the label of an entry of `ray.nodes()`, or nothing."""
    site = node.get("Labels", {}).get(SITE_LABEL)
    return (site,) if site else ()


def host_names() -> dict[str, str]:
    """Return the host name of each live or dead machine, by its id. On Kubernetes it is the name of the pod."""
    return {node["NodeID"]: node["NodeManagerHostname"] for node in ray.nodes()}  # type: ignore[no-untyped-call]


def raylet_addresses() -> dict[str, str]:
    """Return the address of each live machine's raylet, by the machine's id."""
    addresses = {}
    for node in live_nodes():
        ip = node["NodeManagerAddress"]
        host = f"[{ip}]" if ":" in ip else ip
        addresses[node["NodeID"]] = f"{host}:{node['NodeManagerPort']}"
    return addresses


def head_node() -> str:
    """Return the id of the cluster's head, or that of this machine while the head restarts."""
    heads = (node["NodeID"] for node in live_nodes() if _HEAD in node["Resources"])
    return str(next(heads, ray.get_runtime_context().get_node_id()))


def worker_nodes() -> list[str]:
    """Return the ids of the other live machines that are not about to be taken away."""
    workers = (node["NodeID"] for node in live_nodes() if _HEAD not in node["Resources"])
    draining = draining_nodes()
    return sorted(node for node in workers if node not in draining)


def describe_needs(needs: Mapping[str, float]) -> str:
    """Put CPUs and GPUs into words, as in "4 CPU and 1 GPU (A100)". The text is empty if there are none."""
    return " and ".join(f"{needs[kind]:g} {kind}" for kind in _counted(needs)) + _describe_type(needs)


def _counted(needs: Mapping[str, float]) -> list[str]:
    return [kind for kind, need in needs.items() if need > 0 and not kind.startswith(ACCELERATOR)]


def _describe_type(resources: Mapping[str, float]) -> str:
    return "".join(f" ({kind.removeprefix(ACCELERATOR)})" for kind in resources if kind.startswith(ACCELERATOR))


def no_room(needs: Mapping[str, float], shards: int = 1) -> ResourceError:
    """Return the error that there is no room for a single replica: what is free, and which runs have the rest."""
    free = free_resources()
    of_shard = {kind: need / shards for kind, need in needs.items()}
    zones: defaultdict[str, Counter[str]] = defaultdict(Counter)
    places: Counter[str] = Counter()
    for node in live_nodes():
        total = node["Resources"]
        unused = free.get(node["NodeID"], {})
        amounts = (f"{unused.get(kind, 0):g} of {total.get(kind, 0):g} {kind}" for kind in _counted(needs))
        zone = node.get("Labels", {}).get(ZONE_LABEL) or ""
        zones[zone][" and ".join(amounts) + _describe_type(total)] += 1
        places[zone] += room_for(of_shard, unused)
    listed = "; ".join(
        f"{text} on {count} machine{'s' * (count > 1)}{zone and f' in {zone}'}"
        for zone, machines in sorted(zones.items())
        for text, count in machines.most_common()
    )
    is_split = max(places.values(), default=0) < shards <= places.total()
    lack = "the cluster's machines together do not have" if shards > 1 else "no machine of the cluster has"
    what = f"A replica needs {describe_needs(needs)}, which {'no single zone has' if is_split else lack} free. "
    what += f"Free now: {listed}."
    if is_split:
        what += f" After {SPAN_AFTER:g} s without room in one zone, a replica spans zones."
    if holders := _holders():
        what += f" In use: {'; '.join(holders)}."
    where = "threads_per_replica, gpus_per_replica, memory.shards"
    return ResourceError(
        what,
        where=f"accelerator_type, {where}" if _describe_type(needs) else where,
        advice="ask for less per replica, wait for other work to end, or add machines",
    )


def _holders() -> list[str]:
    """Return what each of Zoray's runs has reserved, in words. `ReplicaPool.name_of` names their groups."""
    held: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for name, _, bundle in _reservations():
        if run := name.rpartition(":zoray-")[0]:
            held[run] = {kind: held[run].get(kind, 0.0) + bundle.get(kind, 0.0) for kind in ("CPU", "GPU")}
    return [f"{describe_needs(held[run])} by run {run}" for run in sorted(held)]
