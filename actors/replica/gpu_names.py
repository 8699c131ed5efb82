"""Names the GPUs of a Ray worker without initializing CUDA, which a bad GPU may not survive."""

from __future__ import annotations

import logging
import os
import subprocess

import ray

_QUERY = ("nvidia-smi", "--query-gpu=index,uuid,name", "--format=csv,noheader")
_TIMEOUT = 20.0

_UUID_LENGTH = len("GPU-8f3a1c2e")
"""Characters of a UUID that are kept. CUDA takes such a beginning for the whole."""

_WITHOUT_UUID = (
    "nvidia-smi does not tell this pod's GPUs apart from the others of its node, so one bad GPU would ban them all. "
    "The image needs it on its PATH, which on GKE is /usr/local/nvidia/bin"
)


def own_gpu_names() -> list[str]:
    """Return the beginning of the UUID of each GPU that Ray has given this process, or else `gpu` and its number.

    In a pod, the numbers always begin at 0. So only the UUID tells a node's GPUs apart there.
    """
    ids = [str(gpu) for gpu in ray.get_gpu_ids()]
    uuids = _uuids() if any(gpu.isdecimal() for gpu in ids) else {}
    if "KUBERNETES_SERVICE_HOST" in os.environ and any(gpu.isdecimal() and gpu not in uuids for gpu in ids):
        logging.getLogger("zoray").warning(_WITHOUT_UUID)
    names = (uuids.get(gpu, f"gpu{gpu}") if gpu.isdecimal() else gpu for gpu in ids)
    return [name[:_UUID_LENGTH] for name in names]


def _uuids() -> dict[str, str]:
    """Return the UUID of each GPU by its number, or nothing if NVIDIA's driver does not tell."""
    try:
        listed = subprocess.run(_QUERY, capture_output=True, text=True, timeout=_TIMEOUT, check=False).stdout
    except (OSError, subprocess.TimeoutExpired):
        return {}
    rows = [row for line in listed.splitlines() if len(row := line.split(", ", 2)) == 3]
    # nvidia-smi numbers GPUs by their bus. By default CUDA does so only if they are alike.
    if len({model for _, _, model in rows}) > 1 and os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID":
        return {}
    return {number: uuid for number, uuid, _ in rows if uuid.startswith("GPU-")}
