"""How much of its node's disk a pod requests. A pod that uses more is the first to be evicted from a full node."""

from __future__ import annotations

import math
import os
import sys
from dataclasses import replace

from launch.kubernetes.templates import VOLUME, Object, container, head_group, worker_group
from launch.runtime.volume import Storage
from zoray.model.weights.source import read_config
from zoray.schema import RunConfig
from zoray.schema.replica_keys import ModelKeys
from zoray.step.loading.memory_plan import needs, snapshot_bytes
from zoray.step.loading.shapes import BYTES_PER_NUMBER, Shapes, parameter_bytes, shapes_of
from zoray.system.files import is_uri

_BASE_GIB = 1
"""For Ray's logs, and for compiled kernels."""


def request_disk(pod: Object, size: str | None) -> None:
    """Let a worker's pod template request this much, or say that its need is not known.

    There is no limit, which would evict the pod for an error of the estimate.
    """
    if size is None:
        text = "the workers request no disk, because the model is not read here; give --disk room for its files"
        print(f"note: {text}", file=sys.stderr)
    else:
        container(pod)["resources"]["requests"]["ephemeral-storage"] = size


def disk_notes(size: str | None) -> list[str]:
    """Return a note on what the workers' nodes need. A default node may have only 20 GiB in all."""
    text = f"each worker pod requests {size} of its node's disk, beside the image, and stays Pending on a smaller node"
    return [text] if size else []


def cache_on_volume(job: Object) -> None:
    """Let the pods share one copy of a model from a bucket, as they share the hub's cache."""
    for group in (head_group(job), worker_group(job)):
        container(group["template"])["env"].append({"name": "ZORAY_CACHE", "value": str(VOLUME / ".cache")})


def worker_disk(config: RunConfig, shapes: Shapes | None, processes: int, has_volume: bool) -> str | None:
    """Return what a worker pod keeps outside the shared volume, with 20 % to spare, or None if that is not known.

    Args:
        config: The run, with the paths of this machine.
        processes: Number of replicas' processes in the pod.
    """
    if shapes is None:
        return None
    need = 0 if has_volume else model_bytes(config)
    need += Storage.of(config, shapes).tokens
    if is_uri(config.snapshot_dir or config.output_dir):
        need += 2 * snapshot_bytes(config, shapes)  # the one that it has joined from, and one on its way up
    offloaded = config.memory.nvme_path
    if offloaded and not (has_volume and (VOLUME / offloaded).is_relative_to(VOLUME)):
        need += processes * sum(needs(config, shapes).disk.values())
    return f"{math.ceil(1.2 * need / 2**30) + _BASE_GIB}Gi"


def model_bytes(config: RunConfig) -> int:
    """Return the size of the models that are downloaded: to the volume, or without one to each pod."""
    models = filter(None, (config.model_keys, config.teacher_keys))
    return sum(_checkpoint_bytes(keys) for keys in models if is_uri(config.output_dir) or not os.path.isdir(keys.model))


def _checkpoint_bytes(keys: ModelKeys) -> int:
    """Return the size of a model's files, which does not depend on how the run loads them."""
    settings = read_config(keys)
    settings = (settings.get("text_config") or {}) | settings
    width = BYTES_PER_NUMBER.get(settings.get("dtype") or settings.get("torch_dtype") or "", 4)
    whole = replace(keys, layers=None, quantization=None)
    shapes = shapes_of(whole)
    return math.ceil(sum(parameter_bytes(whole, replace(shapes, packing=shapes.stored), width).values()))
