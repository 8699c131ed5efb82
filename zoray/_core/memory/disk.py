"""Loading a model that is larger than memory: its parameters lie in a file, which the system reads page by page."""

from __future__ import annotations

import math
import mmap
import os
import resource
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from zoray.errors import ConfigError, ResourceError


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
        raise ConfigError(
            f"Weights cannot be kept there: {error}.",
            where=f"memory.nvme_path, on {os.uname().nodename}",
            advice="name a folder on a fast disk that every machine has and that replicas can write to",
        ) from error
    # Every parameter keeps a file descriptor, and often no more than 1,024 are allowed at first.
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    # Otherwise transformers reads ahead in threads, faster than a disk is written.
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"
    with file:
        hook = register_module_parameter_registration_hook(_ToDisk(file.fileno()))
        try:
            yield
        finally:
            hook.remove()


class _ToDisk:
    """A hook that moves each parameter into the file when a module registers it."""

    def __init__(self, file: int) -> None:
        self._file = file
        self._end = 0

    def __call__(self, module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        if parameter.device.type != "cpu" or not parameter.numel() or is_on_disk(parameter):
            return
        parameter.zoray_on_disk = True  # type: ignore[attr-defined]
        values = parameter.detach().contiguous()
        mapping: Any = self._map(values.nbytes)
        on_disk = torch.frombuffer(mapping, dtype=values.dtype).view(values.shape)
        on_disk.copy_(values)
        parameter.data = on_disk

    def _map(self, size: int) -> mmap.mmap:
        """Map `size` new bytes at the end of the file. The mapping outlives the closing of the file."""
        try:
            os.posix_fallocate(self._file, self._end, size)
        except OSError as error:
            raise ResourceError(
                f"There is no room for weights on disk: {error.strerror}.",
                where="memory.nvme_path",
                advice="name a folder on a disk that has room for all weights of the model",
            ) from error
        start = self._end
        self._end += math.ceil(size / mmap.PAGESIZE) * mmap.PAGESIZE
        return mmap.mmap(self._file, size, offset=start)
