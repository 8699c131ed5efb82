"""The GPUs and the replicas of a new run, if its run file names none."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from pydantic import ValidationError

from launch.runtime.cluster import gpus_of_cluster
from launch.runtime.idle_replicas import most_busy
from launch.runtime.preflight import apart, replicas_in_host_memory
from zoray.errors import ResourceError
from zoray.plurals import counted
from zoray.run_file.load import RunFile
from zoray.run_file.parent import TakeParent, unopened
from zoray.schema import RunConfig
from zoray.schema.memory import MemoryConfig
from zoray.system.devices import driver_cuda_version, require_gpu

_log = logging.getLogger(__name__)

_KEY = "gpus_per_replica"

_AMD_DRIVER = "/dev/kfd"


def leaves_gpus_open(keys: Mapping[str, Any]) -> bool:
    """Return whether the machines decide. Those of `sites` may be unlike, and one key holds for them all."""
    return _KEY not in keys and not keys.get("accelerator_type") and not keys.get("sites")


def gpu_keys(keys: Mapping[str, Any], count: Callable[[int], int]) -> dict[str, int]:
    """Return the key that gives each process a GPU, if a run file leaves it open and a replica finds enough.

    Args:
        count: Function from the GPUs that a replica needs to those that there are. It may stop counting there.
    """
    shards = _shards(keys)
    gpus = count(shards) if shards and leaves_gpus_open(keys) else 0
    if not gpus:
        return {}
    if gpus < shards:
        text = "this run computes on CPUs: memory.shards is %d, and each shard needs a GPU, but there %s only %d"
        _log.warning(text, shards, "is" if gpus == 1 else "are", gpus)
        return {}
    _log.warning("%s is not given: each process takes a GPU. With 0, the run computes on CPUs", _KEY)
    return {_KEY: 1}


class RunFileHere(RunFile):
    """The run file of a run that starts from this process: on the cluster of `RAY_ADDRESS`, or on this machine."""

    def __init__(self, path: str | None, overrides: Sequence[str] = (), *, take_parent: TakeParent = unopened) -> None:
        super().__init__(path, overrides, take_parent=take_parent, of_machines=_keys_here)

    def complete(self) -> RunConfig:
        """Also leave out the default replicas that would have no work, or no room in the host's memory."""
        config = super().complete()
        if not (config.gpus_per_replica and _leaves_replicas_open(self.given)):
            return config
        replicas = replicas_in_host_memory(config, min(config.replicas, most_busy(config)))
        _log.warning("replicas is not given: %d, on a machine with %s", replicas, counted(local_gpus(), "GPU"))
        return config.model_copy(update={"replicas": replicas})


@cache
def local_gpus() -> int:
    """Return the number of this machine's GPUs, if torch can use them. Without a driver, torch is not imported."""
    are_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    if are_hidden or not (driver_cuda_version() or os.path.exists(_AMD_DRIVER)):
        return 0
    try:
        require_gpu()
    except ResourceError as error:
        _log.warning("this machine's GPUs cannot be used. %s To do: %s", error.what, error.advice)
        return 0
    import torch

    return torch.cuda.device_count()


def _keys_here(keys: Mapping[str, Any]) -> dict[str, int]:
    """Return a GPU for each process, and on this machine a replica for all that its GPUs can hold."""
    if os.environ.get("RAY_ADDRESS"):
        return gpu_keys(keys, lambda needed: apart(gpus_of_cluster, needed))
    found = gpu_keys(keys, lambda _: local_gpus())
    of_process = {**keys, **found}.get(_KEY, int(bool(keys.get("accelerator_type"))))
    need = _shards(keys) * of_process if isinstance(of_process, int | float) else 0
    if need > 0 and _leaves_replicas_open(keys):
        found["replicas"] = max(1, int(local_gpus() / need))
    return found


def _leaves_replicas_open(keys: Mapping[str, Any]) -> bool:
    """Return whether this machine decides. A private run keeps its default, and `sites` share the machine."""
    is_open = "replicas" not in keys and not (keys.get("privacy") or keys.get("sites"))
    return is_open and not os.environ.get("RAY_ADDRESS") and local_gpus() > 0


def _shards(keys: Mapping[str, Any]) -> int:
    """Return the processes of a replica, or 0 if the section is wrong, which the run file's check reports."""
    try:
        return MemoryConfig.model_validate(keys.get("memory") or {}).shards
    except ValidationError:
        return 0
