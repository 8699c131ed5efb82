"""Lets the processes of a sharded replica on one machine see each other's GPUs, as Ray Train does.

Ray shows each actor only its own GPU. NCCL then cannot use NVLink or peer-to-peer copies between them.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def own_gpus() -> list[str]:
    """Return the ids of the GPUs that Ray has given this process."""
    import ray

    return [str(gpu) for gpu in ray.get_gpu_ids()]


def make_visible(gpus: Sequence[str]) -> int:
    """Show this process these GPUs. Return the index of its own. CUDA must not have been initialized yet."""
    os.environ[_VISIBLE] = ",".join(gpus)
    return gpus.index(own_gpus()[0])
