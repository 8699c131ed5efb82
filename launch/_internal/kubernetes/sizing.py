"""How many worker pods a run has, the CPUs, GPUs and memory of each, and which pods may run on spot machines."""

from __future__ import annotations

import math
import sys

from launch._internal.kubernetes.templates import Object, container
from zoray._core.schema import RunConfig
from zoray.errors import ModelError

GPU = "nvidia.com/gpu"
UNKNOWN_MEMORY = "8Gi"
"""Memory of a worker pod on CPUs if the model cannot be read."""

_UNKNOWN_GIB_PER_PROCESS = 16
"""GiB in that case for each process with CUDA or vLLM, whose libraries alone take up to 10 GiB."""

SPOT_LABELS = {
    "cloud.google.com/gke-spot": "true",
    "eks.amazonaws.com/capacityType": "SPOT",
    "karpenter.sh/capacity-type": "spot",
    "kubernetes.azure.com/scalesetpriority": "spot",
}


def replicas_per_pod(config: RunConfig) -> int:
    """Return 1, or the number of replicas that share a GPU: a pod has whole GPUs."""
    gpus = config.needs["GPU"]
    return int(1 / gpus + 1e-9) if 0 < gpus < 1 else 1


def pods_for(config: RunConfig, pods_per_replica: int) -> int:
    """Return the number of worker pods that the configuration's replicas need."""
    return math.ceil(config.replicas / _sharing(config, pods_per_replica)) * pods_per_replica


def replicas_on(pods: int, config: RunConfig, pods_per_replica: int) -> int:
    """Return the number of replicas that fit on a number of worker pods."""
    return pods * _sharing(config, pods_per_replica) // pods_per_replica


def worker_memory(config: RunConfig, pods_per_replica: int = 1) -> str:
    """Return a worker pod's memory, with 20 % to spare for errors of the estimate and 1 GiB for Ray's processes."""
    from zoray._core.loading.memory_plan import host_bytes

    replicas = _sharing(config, pods_per_replica) / pods_per_replica
    try:
        need = 1.2 * replicas * host_bytes(config)
    except ModelError as error:
        memory = UNKNOWN_MEMORY
        if config.gpus_per_replica or config.engine_rule.has_server:
            processes = replicas * max(config.memory.shards, config.needs["GPU"])
            memory = f"{math.ceil(processes * _UNKNOWN_GIB_PER_PROCESS)}Gi"
        print(f"note: --memory is {memory}, because the model cannot be read here: {error.what}", file=sys.stderr)
        return memory
    return f"{math.ceil(need / 2**20) + 1024}Mi"


def size_workers(group: Object, config: RunConfig, memory: str, pods_per_replica: int = 1) -> None:
    """Let the worker group grow to all replicas, and give each pod what its replicas, or its shards of one, need."""
    gpus = math.ceil(config.needs["GPU"] / pods_per_replica)
    cpus = _sharing(config, pods_per_replica) * int(config.needs["CPU"]) // pods_per_replica
    group["maxReplicas"] = pods_for(config, pods_per_replica)
    group["rayStartParams"]["num-cpus"] = str(cpus)
    requests = {"cpu": str(cpus), "memory": memory}
    if gpus:
        requests[GPU] = str(gpus)
        group["rayStartParams"]["num-gpus"] = str(gpus)
        group["template"]["spec"]["tolerations"] = [tolerate(GPU)]
    # One CPU more for Ray's own processes.
    container(group["template"])["resources"] = {"requests": requests, "limits": {**requests, "cpu": str(cpus + 1)}}


def _sharing(config: RunConfig, pods_per_replica: int) -> int:
    """Return the number of replicas that have processes in one pod."""
    return replicas_per_pod(config) if pods_per_replica == 1 else 1


def prefer_spot(pod: Object) -> None:
    """Let a pod run on the spot machines of GKE, EKS, Karpenter and AKS, and prefer them."""
    pod["tolerations"] = [*pod.get("tolerations", []), *map(tolerate, SPOT_LABELS)]
    labels = [{"key": key, "operator": "In", "values": [value]} for key, value in SPOT_LABELS.items()]
    preferred = [{"weight": 100, "preference": {"matchExpressions": [label]}} for label in labels]
    pod["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}


def avoid_spot(pod: Object) -> None:
    """Keep a pod off the spot machines."""
    others = [{"key": key, "operator": "NotIn", "values": [value]} for key, value in SPOT_LABELS.items()]
    needed = {"nodeSelectorTerms": [{"matchExpressions": others}]}
    pod["affinity"] = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": needed}}


def tolerate(taint: str) -> dict[str, str]:
    """Return the toleration that lets a pod run on machines with this taint."""
    return {"key": taint, "operator": "Exists", "effect": "NoSchedule"}
