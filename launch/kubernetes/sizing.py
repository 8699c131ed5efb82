"""How many worker pods a run has, and their CPUs, GPUs and memory."""

from __future__ import annotations

import math
import sys

from actors.metrics.device_count import describe_devices
from launch.kubernetes.templates import Object, container
from launch.runtime.traffic import LEAST_STORE, Traffic
from zoray.plurals import counted
from zoray.schema import RunConfig
from zoray.step.loading.dry_run import dry_run, why_no_dry_run
from zoray.step.loading.memory_plan import needs
from zoray.step.loading.shapes import Shapes
from zoray.step.recipe import make_recipe

GPU = "nvidia.com/gpu"
UNKNOWN_MEMORY = "8Gi"
"""Memory of a worker pod on CPUs if the model cannot be read."""

_UNKNOWN_GIB_PER_PROCESS = 16
"""GiB in that case for each process with CUDA or vLLM, whose libraries alone take up to 10 GiB."""

_MIB = 2**20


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


def count_notes(config: RunConfig, max_replicas: int | None, pods_per_replica: int) -> list[str]:
    """Return how many devices the run takes, how many replicas its pods can hold, and what a pod asks of its node."""
    count = describe_devices(config, config.replicas)
    if max_replicas is not None:
        pods = pods_for(config.model_copy(update={"replicas": max_replicas}), pods_per_replica)
        count += f"; the workers hold at most {counted(replicas_on(pods, config, pods_per_replica), 'replica')}"
    gpus = _gpus_per_pod(config, pods_per_replica)
    if gpus <= 1:
        return [count]
    pod = f"each worker pod asks for {gpus} GPUs, and stays Pending unless one node has that many"
    if pods_per_replica < config.memory.shards:
        pod += f"; --pods-per-replica {config.memory.shards} gives each shard a pod of its own"
    return [count, pod]


def _gpus_per_pod(config: RunConfig, pods_per_replica: int) -> int:
    return math.ceil(config.needs["GPU"] / pods_per_replica)


def checked_shapes(config: RunConfig, has_memory: bool) -> Shapes | None:
    """Return the shapes of a dry run, or None after a note if only the pods may be able to read the model.

    Args:
        has_memory: Whether `--memory` is given. Then a model's remote code does not run on this machine.

    Raises:
        ConfigError, ModelError: The run would be refused.
    """
    if why := why_no_dry_run(config, may_run_remote_code=not has_memory):
        text = "the run is not checked against the model, nor sized by it, because it cannot be read here"
        print(f"note: {text}: {why}", file=sys.stderr)
        return None
    return dry_run(config)


def known_traffic(config: RunConfig, shapes: Shapes | None, replicas: int | None) -> Traffic:
    """Return the run's traffic, or none if it depends on shapes that are not known."""
    is_known = shapes is not None or make_recipe(config).codec.commit_bytes(0)
    return Traffic.of(config, shapes, replicas) if is_known else Traffic(0, 0)


def worker_memory(config: RunConfig, pods_per_replica: int, shapes: Shapes | None, traffic: Traffic) -> str:
    """Return a worker pod's memory, with 20 % to spare for errors of the estimate and 1 GiB for Ray's processes."""
    replicas = _sharing(config, pods_per_replica) / pods_per_replica
    if shapes is None:
        memory = UNKNOWN_MEMORY
        if config.gpus_per_replica or config.engine_rule.has_server:
            processes = replicas * max(config.memory.shards, config.needs["GPU"])
            memory = f"{math.ceil(processes * _UNKNOWN_GIB_PER_PROCESS)}Gi"
        print(f"note: --memory is {memory}, because the model cannot be read here", file=sys.stderr)
        return memory
    need = 1.2 * replicas * config.memory.shards * sum(needs(config, shapes).host.values())
    need += _worker_store(config, traffic, pods_per_replica) - LEAST_STORE
    need += traffic.reducer(processes_per_pod(config, pods_per_replica))
    if config.coordinator_node == "worker":
        need += traffic.coordinator
    return f"{math.ceil(need / _MIB) + 1024}Mi"


def size_store(workers: Object, config: RunConfig, traffic: Traffic, pods_per_replica: int) -> None:
    """Give the workers' object stores room for the messages of the largest step."""
    workers["rayStartParams"]["object-store-memory"] = str(_worker_store(config, traffic, pods_per_replica))


def _worker_store(config: RunConfig, traffic: Traffic, pods_per_replica: int) -> int:
    own = traffic.store_with_reducer(processes_per_pod(config, pods_per_replica))
    return max(own, traffic.store if config.coordinator_node == "worker" else 0)


def processes_per_pod(config: RunConfig, pods_per_replica: int) -> int:
    """Return the number of replicas' processes in a worker pod."""
    return _sharing(config, pods_per_replica) * config.memory.shards // pods_per_replica


def size_workers(group: Object, config: RunConfig, memory: str, pods_per_replica: int = 1) -> None:
    """Let the worker group grow to all replicas, and give each pod what its replicas, or its shards of one, need."""
    gpus = _gpus_per_pod(config, pods_per_replica)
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


def tolerate(taint: str) -> dict[str, str]:
    """Return the toleration that lets a pod run on machines with this taint."""
    return {"key": taint, "operator": "Exists", "effect": "NoSchedule"}
