"""The machines of the Ray cluster: their names, and which have room for a replica."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import ray

from actors.failures import as_zoray_error as explain  # noqa: F401  # moved
from zoray.errors import ResourceError, reason
from zoray.protocol.membership import NodeView

_HEAD = "node:__internal_head__"
"""The resource that only the head has."""

_UNLIMITED = 1 << 16
"""Room for processes that reserve nothing."""


def find_machines(needs: Mapping[str, float]) -> tuple[NodeView, ...]:
    """The live machines, and how many more processes fit on each.

    Args:
        needs: CPUs and GPUs of one process, by Ray's names. Kinds of which it needs none do not count.
    """
    # Ray has no public function for these two. They take milliseconds for a cluster of any size.
    from ray._private.state import available_resources_per_node

    free: dict[str, dict[str, float]] = available_resources_per_node()  # type: ignore[no-untyped-call]
    draining = draining_nodes()
    views = []
    for node in ray.nodes():  # type: ignore[no-untyped-call]
        if node["Alive"]:
            name = node["NodeID"]
            rooms = [_room(free.get(name, {}).get(kind, 0.0), need) for kind, need in needs.items() if need > 0]
            room = min(rooms, default=_UNLIMITED)
            views.append(NodeView(name, room, draining=name in draining, host=node["NodeManagerHostname"]))
    return tuple(views)


def host_name(node: str) -> str:
    """The name of a machine for the user: its host name, which on Kubernetes is the name of its pod."""
    hosts = {known["NodeID"]: known["NodeManagerHostname"] for known in ray.nodes()}  # type: ignore[no-untyped-call]
    return str(hosts.get(node, node[:8]))


def head_node() -> str:
    """Id of the cluster's head; of this machine while the head restarts."""
    nodes = ray.nodes()  # type: ignore[no-untyped-call]
    heads = (node["NodeID"] for node in nodes if node["Alive"] and _HEAD in node["Resources"])
    return str(next(heads, ray.get_runtime_context().get_node_id()))


def worker_nodes() -> list[str]:
    """Ids of the other live machines that are not about to be taken away."""
    nodes, draining = ray.nodes(), draining_nodes()  # type: ignore[no-untyped-call]
    workers = (node["NodeID"] for node in nodes if node["Alive"] and _HEAD not in node["Resources"])
    return sorted(node for node in workers if node not in draining)


def draining_nodes() -> Collection[str]:
    """Ids of the machines that are about to be taken away."""
    from ray._private.state import state

    return state.get_draining_nodes() if hasattr(state, "get_draining_nodes") else {}


def _room(free: float, need: float) -> int:
    """How often a need fits into what is free. Several may share a GPU, but none takes parts of two."""
    whole, rest = divmod(free, 1.0) if need < 1 else (0.0, free)
    return int(whole) * int(1 / need + 1e-9) + int(rest / need + 1e-9)


def request_machines(needs: Mapping[str, float], missing: int, avoided: Collection[str] = ()) -> str | None:
    """Ask Ray's autoscaler for room for more processes, beside all that runs now; 0 withdraws the request.

    The cluster has one request, which each call replaces. So a run repeats its own as long as replicas are missing.

    Args:
        needs, missing: CPUs and GPUs of one process, and the number of processes.
        avoided: machines that count as full.

    Returns:
        A warning for the run's log if the request fails.
    """
    from ray._private.state import available_resources_per_node
    from ray.autoscaler.sdk import request_resources

    try:
        wanted = [{kind: need for kind, need in needs.items() if need > 0}] * missing
        if missing:
            free = available_resources_per_node()  # type: ignore[no-untyped-call]
            leaving = draining_nodes()
            for node in ray.nodes():  # type: ignore[no-untyped-call]
                if node["NodeID"] in leaving:
                    continue
                total, left = node["Resources"], {} if node["NodeID"] in avoided else free.get(node["NodeID"], {})
                used = {kind: total.get(kind, 0) - left.get(kind, 0) for kind in ("CPU", "GPU")}
                wanted.append({kind: amount for kind, amount in used.items() if node["Alive"] and amount > 0})
        request_resources(bundles=[_whole_as_int(bundle) for bundle in wanted if bundle])
    except Exception as error:  # a cluster without an autoscaler works all the same
        return f"Ray's autoscaler cannot be asked for machines, so it adds none: {reason(error)}."
    return None


def _whole_as_int(bundle: Mapping[str, float]) -> dict[str, Any]:
    """Whole amounts as integers, which every version of the autoscaler takes."""
    return {kind: int(amount) if amount == int(amount) else amount for kind, amount in bundle.items()}


def no_room(needs: Mapping[str, float], shards: int = 1) -> ResourceError:
    """The error that there is no room for a single replica, with the numbers."""
    wanted = [(kind, need) for kind, need in needs.items() if need > 0]
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]
    totals = sorted((", ".join(f"{node.get(kind, 0):g} {kind}" for kind, _ in wanted) for node in nodes), reverse=True)
    lack = "no machine of the cluster has" if shards == 1 else "the cluster's machines together do not have"
    return ResourceError(
        f"A replica needs {' and '.join(f'{need:g} {kind}' for kind, need in wanted)}, which {lack} free; "
        f"their totals are: {'; '.join(totals)}.",
        where="threads_per_replica, gpus_per_replica, memory.shards",
        advice="ask for less per replica, wait for other work to end, or add machines",
    )
