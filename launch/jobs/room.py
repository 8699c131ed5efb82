"""Tells who submits a run how many of its replicas fit on the cluster, from the lists of Ray's dashboard."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

from actors.membership.roster import ZONE_LABEL
from actors.metrics.device_count import (
    ACCELERATOR,
    describe_devices,
    gpu_types,
    room_for,
    usable_places,
)
from zoray.errors import ZorayError
from zoray.schema import RunConfig

_MOST_ENTRIES = 10_000
"""The longest list that Ray gives."""


def room_notes(config: RunConfig, get: Callable[[str], Any]) -> list[str]:
    """Return a note on the devices that a new run takes, and on how many replicas fit.

    Args:
        get: Function from a path of the dashboard to its JSON reply.
    """
    try:
        machines = _free_resources(get)
    except (ZorayError, LookupError, TypeError):  # a proxy may pass only the job server's paths
        return [f"{describe_devices(config, config.replicas)}; Ray's dashboard does not tell how many fit"]
    if config.accelerator_type and config.gpus_per_replica:
        machines = [(zone, free) for zone, free in machines if ACCELERATOR + config.accelerator_type in free]
    of_process = {kind: need / config.memory.shards for kind, need in config.needs.items()}
    capacity = usable_places([(zone, room_for(of_process, free)) for zone, free in machines], config.memory.shards)
    return [describe_devices(config, config.replicas, capacity)]


def declared_gpus(get: Callable[[str], Any]) -> list[str] | None:
    """Return the types of GPU of the live machines, or None if the dashboard does not tell. `get` is as above."""
    try:
        return gpu_types({name for _, free in _free_resources(get) for name in free})
    except (ZorayError, LookupError, TypeError):
        return None


def entries(get: Callable[[str], Any], kind: str, state: str) -> list[dict[str, Any]]:
    """Return the dashboard's list of the nodes, actors or placement groups in a state."""
    only = {"filter_keys": "state", "filter_predicates": "=", "filter_values": state}
    query = urlencode({"detail": 1, "limit": _MOST_ENTRIES, **only})
    return list(get(f"/api/v0/{kind}?{query}")["data"]["result"]["result"])


def _free_resources(get: Callable[[str], Any]) -> list[tuple[str | None, dict[str, float]]]:
    """Return the zone of each live machine, and what no actor and no placement group holds there. Tasks end soon."""
    nodes = entries(get, "nodes", "ALIVE")
    free = {node["node_id"]: dict(node["resources_total"]) for node in nodes}
    # An actor in a placement group needs resources of other names, so nothing counts twice.
    held = [(actor["node_id"], actor["required_resources"]) for actor in entries(get, "actors", "ALIVE")]
    for group in entries(get, "placement_groups", "CREATED"):
        held += [(bundle["node_id"], bundle["unit_resources"]) for bundle in group["bundles"]]
    for node, resources in held:
        for kind in resources.keys() & free.get(node, {}).keys():
            free[node][kind] = max(0.0, free[node][kind] - resources[kind])
    return [((node.get("labels") or {}).get(ZONE_LABEL), free[node["node_id"]]) for node in nodes]
