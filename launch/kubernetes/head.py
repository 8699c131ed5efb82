"""What the head's pod requests, and on which nodes it may run."""

from __future__ import annotations

import math

from launch.kubernetes.templates import Object, amount, container, head_group, worker_group
from launch.runtime.traffic import LEAST_STORE, Traffic
from zoray.errors import ConfigError
from zoray.schema import RunConfig

_MIB = 2**20

_LEAST_MIB = 1280
"""Enough for Ray's head and a run, without any command beside them. benchmarks/size/head_pod.py measures these."""

_TORCH_MIB = 384
"""Allowance for each process that imports torch for CUDA, and transformers."""

_TRACKER_MIB = 128

_SUMMING_CPUS = ("1", "8")
"""CPU request and limit of a head that sums much. A step's passes end together, and are added in threads."""

_DEFAULT_NODE = {"cpu": 0.5, "memory": 2200 * _MIB}
"""An estimate of what the system's pods leave of an e2-medium, GKE's default node, which has 4 GB."""


def size_head(job: Object, config: RunConfig, traffic: Traffic, memory: str | None) -> list[str]:
    """Give the head what this run needs beyond the template's memory, and return for what.

    Args:
        memory: The user's `--head-memory`, which replaces the estimate.

    Raises:
        ConfigError: That is too little for any run.
    """
    head = head_group(job)
    resources = container(head["template"])["resources"]
    has_coordinator = config.coordinator_node == "head"
    more = {}
    if has_coordinator and traffic.store > LEAST_STORE:
        head["rayStartParams"]["object-store-memory"] = str(traffic.store)
        resources["requests"]["cpu"], resources["limits"]["cpu"] = _SUMMING_CPUS
        more["the gradients of a step"] = math.ceil((traffic.store + traffic.coordinator) / _MIB)
    if has_coordinator and config.report_to not in ("none", []):
        more["the trackers of report_to"] = _TORCH_MIB + _TRACKER_MIB  # accelerate imports torch
    if any(":" in name for name in (config.objective, config.optimizer, config.loss, config.task.kind)):
        more["your own code, which may import torch"] = (1 + 2 * has_coordinator) * _TORCH_MIB  # with the standby
    if memory and amount(memory) < _LEAST_MIB * _MIB:
        what = f"Ray and the run's coordinator do not fit into {memory}."
        raise ConfigError(what, where="--head-memory", advice=f"give at least {_LEAST_MIB}Mi, or leave it out")
    if memory or more:
        needed = int(amount(resources["limits"]["memory"])) // _MIB + sum(more.values())
        resources["requests"]["memory"] = resources["limits"]["memory"] = memory or f"{needed}Mi"
    return [] if memory else list(more)


def tolerate_as_workers(job: Object) -> None:
    """Let the head run on the workers' nodes too. It requests no GPU there."""
    tolerations = worker_group(job)["template"]["spec"].get("tolerations", [])
    head_group(job)["template"]["spec"]["tolerations"] += tolerations


def head_note(job: Object, reasons: list[str], autoscales: bool, is_on_gpu_nodes: bool) -> str:
    """Return what the head's pod requests with all its containers, and what to do if a default node lacks that."""
    pod = head_group(job)["template"]
    containers = [container(pod)]
    if autoscales:
        containers.append(job["spec"]["rayClusterSpec"]["autoscalerOptions"])
    total = {kind: sum(amount(one["resources"]["requests"][kind]) for one in containers) for kind in _DEFAULT_NODE}
    note = f"the head's pod requests {total['memory'] / _MIB:.0f}Mi and {total['cpu']:g} CPUs"
    if autoscales:
        note += ", with Ray's autoscaler"
    if reasons:
        note += f"; it needs more memory than usual for {' and '.join(reasons)}"
    if not is_on_gpu_nodes and any(total[kind] > free for kind, free in _DEFAULT_NODE.items()):
        note += ". A default node of GKE may lack that: add a larger node, or --head-on-gpu-nodes"
    if is_on_gpu_nodes and "affinity" in pod["spec"]:
        note += ". It still avoids spot nodes, so it needs a node that is not one"
    return note
