"""The replicas and threads of a run on this machine, if its run file names none."""

from __future__ import annotations

import os

from launch.policy import policy_of
from launch.runtime.traffic import most_passes
from zoray.plurals import counted
from zoray.schema import RunConfig
from zoray.system.cpus import physical_cores


def with_shared_cores(config: RunConfig) -> tuple[RunConfig, str | None]:
    """Return a new run's configuration with the cores shared among its processes, and a line that says so."""
    if not _is_left_open(config):
        return config, None
    cores = physical_cores()
    config = _without_idle_replicas(config)
    processes = config.replicas * config.memory.shards * policy_of(config).replica_groups()
    threads = max(1, cores // processes)
    cause = f"for {counted(processes, 'process')} on {counted(cores, 'core')}"
    limit = os.environ.get("OMP_NUM_THREADS", "")
    if limit.isdecimal() and 0 < int(limit) < threads:
        threads = int(limit)
        cause = "as OMP_NUM_THREADS says"
    shared = config.model_copy(update={"threads_per_replica": threads})
    return shared, f"threads_per_replica is not given: {threads}, {cause}"


def with_threads_of(begun: RunConfig, config: RunConfig) -> RunConfig:
    """Return a run file's configuration with the threads that its run began with, unless it names others."""
    threads = {"threads_per_replica": begun.threads_per_replica}
    return _without_idle_replicas(config).model_copy(update=threads) if _is_left_open(config) else config


def _without_idle_replicas(config: RunConfig) -> RunConfig:
    """Lower the default of `replicas` to a step's passes. Another would hold a model and cores for nothing."""
    passes = most_passes(config)
    if "replicas" in config.model_fields_set or passes is None or passes >= config.replicas:
        return config
    return config.model_copy(update={"replicas": passes})


def _is_left_open(config: RunConfig) -> bool:
    """Return whether this machine decides. On a cluster the key also sizes pods, and a GPU has no use for threads."""
    is_local = not os.environ.get("RAY_ADDRESS")
    return is_local and not config.gpus_per_replica and "threads_per_replica" not in config.model_fields_set
