"""Keeps a model's weights in files while it is exported, so that only the tensor at hand takes private memory.

Each tensor has a file of its own, without a name. So its space is free as soon as the tensor is replaced or dropped,
or the process is killed.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook

from zoray.errors import ResourceError
from zoray.shards.arrival import on_arrival
from zoray.shards.disk import is_on_disk
from zoray.system.devices import trim_heap

GO_TO_FILES = ContextVar("weights go to files", default=False)
"""Whether a model that is loaded now is within `weights_in_files`, and so needs little memory."""


@contextmanager
def weights_in_files(folder: Path, read_only: bool = False) -> Iterator[None]:
    """Move each parameter that a module gets in this block to a file in the folder.

    Args:
        read_only: Whether no weight will be changed. Those that are mapped from a checkpoint then stay there.

    Raises:
        ResourceError: The disk is full.
    """
    with (
        on_arrival(partial(_move, folder, read_only)),
        register_module_module_registration_hook(trim_heap),  # `peft` replaces each layer that it has merged
    ):
        before = GO_TO_FILES.set(True)
        try:
            yield
        finally:
            GO_TO_FILES.reset(before)


def move_to_cpu(model: nn.Module) -> None:
    """Move a model to the CPU tensor by tensor, so that `weights_in_files` sees each."""
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            if not parameter.is_cpu:
                parameter.data = parameter.data.cpu()
                module.register_parameter(name, parameter)
    model.cpu()


def _move(folder: Path, read_only: bool, module: nn.Module, name: str, parameter: Any) -> None:
    if not parameter.is_cpu or not parameter.numel() or 0 in parameter.stride():
        return
    is_mapped = not parameter.untyped_storage().resizable()
    if is_mapped and (read_only or is_on_disk(parameter)):
        return
    parameter.data = _in_file(parameter.data, folder)
    parameter.zoray_on_disk = True
    if getattr(parameter, "CB", None) is not None:  # the other name of 8-bit weights
        parameter.CB = parameter.data
    if getattr(parameter, "quant_state", None) is not None:
        parameter.quant_state.absmax = _in_file(parameter.quant_state.absmax, folder)
    trim_heap()


def _in_file(values: torch.Tensor, folder: Path) -> torch.Tensor:
    """Return a copy that is mapped from a new file. A full disk would kill a process that wrote to the mapping."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes_of(values))
            file.flush()
            path = f"/dev/fd/{file.fileno()}"  # unlike `mmap`, torch keeps no descriptor open
            return torch.from_file(path, shared=True, size=values.numel(), dtype=values.dtype).view(values.shape)
    except (OSError, RuntimeError) as error:
        what = f"The model's weights cannot be kept there while it is exported: {error}."
        advice = "export to a disk with room for the whole model (for a bucket, set ZORAY_CACHE), or add --adapter"
        raise ResourceError(what, where=str(folder), advice=advice) from error


def bytes_of(values: torch.Tensor) -> memoryview:
    """Return a tensor's bytes in row-major order, without a copy if it is contiguous and on the CPU."""
    return values.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data
