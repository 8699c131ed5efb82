"""Lets the processes of a sharded replica on one machine see each other's GPUs, as Ray Train does.

Ray shows each actor only its own GPU. NCCL then cannot use NVLink or peer-to-peer copies between them.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Sequence

import ray

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def own_gpus() -> list[str]:
    """Return the ids of the GPUs that Ray has given this process."""
    return [str(gpu) for gpu in ray.get_gpu_ids()]


def gpus_to_share(nodes: Sequence[str], gpus: Sequence[Sequence[str]]) -> list[list[str]]:
    """Return for each process the GPUs of all processes on its machine, in one order for all of them.

    Args:
        nodes, gpus: are the machine and the own GPUs of each process.
    """
    by_node = defaultdict[str, set[str]](set)
    for node, own in zip(nodes, gpus, strict=True):
        by_node[node].update(own)
    return [sorted(by_node[node]) for node in nodes]


def make_visible(gpus: Sequence[str]) -> int:
    """Show this process these GPUs. Return the index of its own. CUDA must not have been initialized yet."""
    os.environ[_VISIBLE] = ",".join(gpus)
    return gpus.index(own_gpus()[0])
