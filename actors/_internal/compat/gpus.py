"""The functions behind `ReplicaActor.gpus` and `ReplicaActor.share_gpus` in release 0.3.0."""

from __future__ import annotations

import os
from collections.abc import Sequence

from zoray._core.transport.base import gpus_to_share

__all__ = ["gpus_to_share", "make_visible", "own_gpus"]

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def own_gpus() -> list[str]:
    """Return the ids of the GPUs that Ray has given this process."""
    import ray

    return [str(gpu) for gpu in ray.get_gpu_ids()]


def make_visible(gpus: Sequence[str]) -> int:
    """Show this process these GPUs. Return the index of its own. CUDA must not have been initialized yet."""
    os.environ[_VISIBLE] = ",".join(gpus)
    return gpus.index(own_gpus()[0])
