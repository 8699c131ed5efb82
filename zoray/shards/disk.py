"""Loading a model that is larger than memory: its parameters lie in a file, which the system reads page by page."""

from __future__ import annotations

import math
import mmap
import os
import resource
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch
from torch import nn

from zoray.errors import ConfigError, ResourceError
from zoray.shards.arrival import on_arrival
from zoray.system.devices import trim_heap

_OPEN_MAX = 10240
"""Open files that macOS grants a process. It reports no hard limit, and may refuse to lift the soft one that far."""

_CHUNK_BYTES = 1 << 20


def is_on_disk(parameter: torch.Tensor) -> bool:
    """Return whether a parameter lies in a file. It is aligned there."""
    return hasattr(parameter, "zoray_on_disk")


@contextmanager
def loading_to_disk(folder: str) -> Iterator[None]:
    """Put the parameters of models that are loaded in this block into a file, each as soon as a module has it.

    The folder is made if need be. The file has no name, and is gone with the process, however it ends.

    Raises:
        ConfigError: There can be no file.
        ResourceError: The disk is full.
    """
    path = Path(folder).expanduser()
    try:
        path.mkdir(parents=True, exist_ok=True)
        file = tempfile.TemporaryFile(dir=path, buffering=0)  # noqa: SIM115 (closed below)
    except OSError as error:
        what = f"Weights cannot be kept there: {error}."
        advice = "name a folder on a fast disk that every machine has and that replicas can write to"
        raise ConfigError(what, where=f"memory.nvme_path, on {os.uname().nodename}", advice=advice) from error
    # Every parameter keeps a file descriptor, and often no more than 1,024 are allowed at first.
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = max(soft_limit, _OPEN_MAX) if hard_limit == resource.RLIM_INFINITY else hard_limit
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
    with file, on_arrival(partial(_move_to_disk, file.fileno())):
        yield


def _move_to_disk(file: int, module: nn.Module, name: str, parameter: nn.Parameter) -> None:
    """Move a parameter that a module registers to new pages at the end of the file."""
    if parameter.device.type != "cpu" or not parameter.numel() or is_on_disk(parameter):
        return
    parameter.zoray_on_disk = True  # type: ignore[attr-defined]
    values = parameter.detach().contiguous()
    start = math.ceil(os.fstat(file).st_size / mmap.PAGESIZE) * mmap.PAGESIZE
    try:
        _reserve(file, start, values.nbytes)
    except OSError as error:
        what = f"There is no room for weights on disk: {error.strerror}."
        advice = "name a folder on a disk that has room for all weights of the model"
        raise ResourceError(what, where="memory.nvme_path", advice=advice) from error
    mapping = mmap.mmap(file, values.nbytes, offset=start)  # it outlives the closing of the file
    parameter.data = torch.frombuffer(mapping, dtype=values.dtype).view(values.shape).copy_(values)
    trim_heap()


def _reserve(file: int, start: int, size: int) -> None:
    """Allocate a range at the end of a file. A full disk then raises here, and does not kill a write to the mapping."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(file, start, size)
    else:  # macOS
        end = start + size
        while start < end:
            start += os.pwrite(file, bytes(min(end - start, _CHUNK_BYTES)), start)
