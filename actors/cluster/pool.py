"""Starts the Ray actors of replicas, and may keep them between runs."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import ray

from actors.cluster.claims import ClaimedReplicaActor
from actors.cluster.fork_servers import ForkServers
from actors.cluster.machines import ACCELERATOR_SHARE
from actors.cluster.ray_private import only_on
from actors.cluster.remote import remote_class
from actors.metrics.device_count import ACCELERATOR
from actors.transport.link import ORPHAN_TIMEOUT
from zoray.schema import RunConfig

NAMESPACE = "zoray"
"""Ray's namespace of the processes that outlive their coordinator."""

CALL_OPTIONS: dict[str, Any] = {"max_restarts": 0, "max_task_retries": 0, "enable_task_events": False}
"""Options of replicas' actors. The run repeats failed passes itself, and Ray's record of each call takes time."""


class ReplicaPool:
    """Starts the processes of replicas, and keeps them for the next run when a run ends.

    A new process is a fork of one that has imported the libraries. A process that is kept only loads the base model
    again. That way, short runs cost little more than their steps::

        with ReplicaPool(embedded=True) as pool:
            for config in (config_with(learning_rate=rate) for rate in (1e-4, 1e-3)):
                status = run_here(config, RunFolder.create(config, "trial"), pool)

    Args:
        embedded: Whether Ray was started for this program alone. Replicas may then share CPU cores.
        run: Name of the run, if the pool serves only one.
    """

    def __init__(self, *, keep: bool = True, embedded: bool = False, run: str = "") -> None:
        self.keep = keep
        self.embedded = embedded
        self.fork_servers = ForkServers(embedded)
        self._run = run
        self._idle: defaultdict[tuple[str, float, float], list[Any]] = defaultdict(list)

    def name_of(self, part: str) -> str:
        """Return the name of an actor or a placement group in Ray's dashboard, which begins with the run's."""
        return f"{self._run}:{part}" if self._run else part

    def needs(self, config: RunConfig) -> dict[str, float]:
        """Return the CPUs and GPUs that a new replica reserves, and the resource that stands for the GPUs' type."""
        needs = {kind: need for kind, need in config.needs.items() if kind != "CPU" or not self.embedded}
        if config.accelerator_type and config.gpus_per_replica:
            needs[ACCELERATOR + config.accelerator_type] = ACCELERATOR_SHARE * config.memory.shards
        return needs

    def needs_of_process(self, config: RunConfig) -> dict[str, float]:
        """Return the CPUs and GPUs that each of its processes reserves on its machine."""
        return {kind: need / config.memory.shards for kind, need in self.needs(config).items()}

    def idle(self, node: str, config: RunConfig) -> int:
        """Return the number of processes kept on a machine that suit this configuration."""
        return len(self._idle[self._slot(node, config)])

    def take(self, node: str, config: RunConfig, place: Any = None, name: str | None = None) -> Any:
        """Return a process on this machine: one that was kept, or a new one.

        Args:
            place: Ray's scheduling strategy, if room is reserved for the process.
            name: Name by which other coordinators find the process, which then outlives this one.
        """
        slot = self._slot(node, config)
        if self._idle[slot] and place is None and name is None:
            return self._idle[slot].pop()
        _, cpus, gpus = slot
        options = {
            "num_cpus": cpus,
            "num_gpus": gpus,
            **CALL_OPTIONS,
            "runtime_env": self.fork_servers.runtime_env(node),
            # If other work has just taken the machine, the run must look for another one, and not wait for this one.
            "scheduling_strategy": place or only_on(node),
        }
        if name is not None:
            options |= {"name": name, "namespace": NAMESPACE, "lifetime": "detached"}
        orphan_timeout = None if name is None else ORPHAN_TIMEOUT
        return remote_class(ClaimedReplicaActor).options(**options).remote(orphan_timeout)

    def give_back(self, node: str, config: RunConfig, actor: Any, *, healthy: bool) -> None:
        """Keep a healthy process for the next run, or kill it."""
        # DeepSpeed takes one model per process.
        if self.keep and healthy and not config.memory.is_sharded:
            self._idle[self._slot(node, config)].append(actor)
        else:
            ray.kill(actor)

    def close(self) -> None:
        """Kill all processes that are kept."""
        for actors in self._idle.values():
            for actor in actors:
                ray.kill(actor)
        self._idle.clear()

    def __enter__(self) -> ReplicaPool:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _slot(self, node: str, config: RunConfig) -> tuple[str, float, float]:
        """Return a machine, and the CPUs and GPUs that a process reserves on it."""
        cpus = 0.0 if self.embedded else float(config.threads_per_replica)
        return node, cpus, config.gpus_per_replica
