"""Requests for more machines to Ray's autoscaler."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from actors.cluster.machines import ACCELERATOR_SHARE, free_resources, live_nodes, sites_of
from actors.cluster.ray_private import draining_nodes
from actors.metrics.device_count import ACCELERATOR, room_for
from zoray.errors import ConfigError, reason
from zoray.schema.sites import SITE_LABEL

_WAIT_VARIABLE = "ZORAY_WAIT_MINUTES"


def most_replicas() -> int | None:
    """Return for how many replicas the autoscaler may add machines, if `zoray render` has told."""
    limit = os.environ.get("ZORAY_MAX_REPLICAS", "")
    return int(limit) if limit.isdecimal() else None


def most_processes(shards: int) -> int | None:
    """Return how many processes fit on the most machines that the autoscaler may have, with those for replacements."""
    replicas = most_replicas()
    spare = os.environ.get("ZORAY_SPARE_REPLICAS", "")
    return None if replicas is None else (replicas + (int(spare) if spare.isdecimal() else 0)) * shards


def places_taken(needs: Mapping[str, float], avoided: Collection[str]) -> Counter[str]:
    """Return for each site how many processes with these needs the cluster's work and its avoided machines displace."""
    taken: Counter[str] = Counter()
    for node, unused in _staying_machines(avoided):
        taken["".join(sites_of(node))] += room_for(needs, node["Resources"]) - room_for(needs, unused)
    return taken


def _staying_machines(avoided: Collection[str]) -> Iterator[tuple[dict[str, Any], dict[str, float]]]:
    """Yield each entry of `ray.nodes()` that is not about to go, and what is free on it."""
    free = free_resources()
    draining = draining_nodes()
    for node in live_nodes():
        if node["NodeID"] not in draining:
            yield node, {} if node["NodeID"] in avoided else free.get(node["NodeID"], {})


def seconds_to_wait(default: float) -> float:
    """Return how long a start waits for its first machine."""
    minutes = os.environ.get(_WAIT_VARIABLE)
    if not minutes:
        return default
    if not minutes.isdecimal():
        raise ConfigError(f"{minutes!r} is no number of minutes.", where=_WAIT_VARIABLE, advice="give 0 for no limit")
    return 60.0 * int(minutes) or math.inf


def request_machines(
    needs: Mapping[str, float], missing: int | Sequence[str], avoided: Collection[str] = ()
) -> str | None:
    """Ask Ray's autoscaler for room for more processes, beside all that runs now; 0 withdraws the request.

    The cluster has one request, which each call replaces. So a run repeats its own as long as replicas are missing.

    Args:
        needs: CPUs and GPUs of one process.
        missing: Number of processes, or the site of each.
        avoided: Machines that count as full.

    Returns:
        A warning for the run's log if the request fails.
    """
    from ray.autoscaler.sdk import request_resources

    selectors = [_selector()] * missing if isinstance(missing, int) else list(map(_selector, missing))
    try:
        bundles = [(selector, {kind: need for kind, need in needs.items() if need > 0}) for selector in selectors]
        if bundles:
            types = [kind for kind in needs if kind.startswith(ACCELERATOR)]
            bundles += _in_use(avoided, types)  # a request is for the whole cluster, and not for an addition to it
        request: dict[str, Any] = {"bundles": [_whole_as_int(bundle) for _, bundle in bundles if bundle]}
        if any(selectors):
            request["bundle_label_selectors"] = [selector for selector, bundle in bundles if bundle]
        request_resources(**request)
    except Exception as error:  # a cluster without an autoscaler works all the same
        return f"Ray's autoscaler cannot be asked for machines, so it adds none: {reason(error)}."
    return None


def _in_use(avoided: Collection[str], types: Collection[str]) -> list[tuple[dict[str, str], dict[str, float]]]:
    """Return the site's label of each machine that stays, and the CPUs and GPUs that are in use on it.

    Args:
        types: The resources of the GPU types that the request names.
    """
    bundles = []
    for node, unused in _staying_machines(avoided):
        used = {kind: node["Resources"].get(kind, 0) - unused.get(kind, 0) for kind in ("CPU", "GPU")}
        if used["GPU"] > 0:  # or the autoscaler would count this work against idle GPUs of another type
            used |= {kind: ACCELERATOR_SHARE for kind in types if kind in node["Resources"]}
        selector = _selector(*sites_of(node))
        bundles.append((selector, {kind: amount for kind, amount in used.items() if amount > 0}))
    return bundles


def _selector(site: str = "") -> dict[str, str]:
    """Return the labels that a machine of this site must have."""
    return {SITE_LABEL: site} if site else {}


def _whole_as_int(bundle: Mapping[str, float]) -> dict[str, Any]:
    """Turn whole amounts into integers, which every version of the autoscaler takes."""
    return {kind: int(amount) if amount == int(amount) else amount for kind, amount in bundle.items()}
