"""Keeps replicas off a bad GPU, by an idle actor that reserves it.

Ray lets nobody ask for a certain GPU. So an actor is started on each free GPU of the machine, and only the one that has
got the bad GPU stays. It never uses its GPU, and ends with the coordinator.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection
from typing import Any

import ray
from ray.exceptions import RayError

from actors.cluster.machines import free_resources
from actors.cluster.ray_private import only_on
from actors.cluster.remote import remote_class
from actors.replica.gpu_names import own_gpu_names

_FREE_TIMEOUT = 10.0
"""Seconds for Ray to free the GPU of a process that has ended. After that, other work counts as having it."""

_START_TIMEOUT = 60.0
_INTERVAL = 0.5


class Placeholder:
    """The actor."""

    def gpu(self) -> str:
        """Return the name of its GPU on its machine."""
        return own_gpu_names()[0]


class Placeholders:
    """Those of one coordinator."""

    def __init__(self) -> None:
        self._actors = defaultdict[str, dict[str, Any]](dict)

    async def hold(self, node: str, gpus: Collection[str]) -> None:
        """Have placeholders on these GPUs of a machine as far as they are free, and on no others."""
        candidates = list(self._actors.pop(node, {}).values())
        deadline = time.monotonic() + _FREE_TIMEOUT
        while True:
            for actor, gpu in zip(candidates, await asyncio.gather(*map(_gpu_of, candidates)), strict=True):
                if gpu in gpus:
                    self._actors[node][gpu] = actor
                else:
                    ray.kill(actor)
            await asyncio.sleep(_INTERVAL)  # until Ray's view shows what is free now
            if len(self._actors.get(node, ())) == len(gpus) or time.monotonic() >= deadline:
                return
            free = (await asyncio.to_thread(free_resources)).get(node, {}).get("GPU", 0)
            options = remote_class(Placeholder).options(num_cpus=0, num_gpus=1, scheduling_strategy=only_on(node))
            candidates = [options.remote() for _ in range(int(free))]

    def close(self) -> None:
        """Free all GPUs."""
        for actors in self._actors.values():
            for actor in actors.values():
                ray.kill(actor)
        self._actors.clear()


async def _gpu_of(actor: Any) -> str:
    """Return a placeholder's GPU, or "" if it has none, as when other work was faster."""
    try:
        async with asyncio.timeout(_START_TIMEOUT):
            gpu: str = await actor.gpu.remote()
    except (RayError, TimeoutError):
        return ""
    return gpu
