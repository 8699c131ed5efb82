"""Frozen weights that stay quantized as one plain parameter of bytes, so that any weight store can move them.

Their module runs its own code on a dequantized copy, which exists only during the call. A backward pass makes it again.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks

_FORMATS = "zoray_packed_formats"
"""Name of a module's attribute with the format of each of its packed parameters."""


class PackedFormat(Protocol):
    """How to read a packed parameter."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of the dequantized tensor."""

    def unpack(self, packed: torch.Tensor) -> torch.Tensor:
        """Return the dequantized tensor."""


def formats_of(module: nn.Module) -> Mapping[str, PackedFormat]:
    """Return the format of each of a module's own packed parameters, by name."""
    formats: Mapping[str, PackedFormat] = vars(module).get(_FORMATS, {})
    return formats


def packed_parameters(model: nn.Module) -> dict[str, PackedFormat]:
    """Return the format of each packed parameter of a loaded model, by its full name."""
    modules = model.named_modules()
    return {f"{path}.{name}": packing for path, module in modules for name, packing in formats_of(module).items()}


def mark_packed(module: nn.Module, name: str, packing: PackedFormat) -> None:
    """Let a module's forward unpack its parameter of this name."""
    vars(module).setdefault(_FORMATS, {})[name] = packing
    vars(module)["forward"] = partial(_forward, module)


def unpack_parameters(model: nn.Module) -> None:
    """Replace all packed parameters by the values that the model has computed with, on the CPU."""
    for module in filter(formats_of, model.modules()):
        del vars(module)["forward"]
        for name, packing in vars(module).pop(_FORMATS).items():
            values = packing.unpack(module.get_parameter(name)).cpu().contiguous()
            setattr(module, name, nn.Parameter(values, requires_grad=False))


def _forward(module: Any, *args: Any, **kwargs: Any) -> Any:
    twin = copy.copy(module)
    sources = {}
    for name, packing in formats_of(module).items():
        packed = module._parameters[name].data  # a store empties the parameter itself before the backward pass
        values = packing.unpack(packed)
        vars(twin)[name] = values  # an attribute of the instance hides the parameter of that name
        sources[values.untyped_storage()] = packing, packed
    with _saving_packed(sources) if torch.is_grad_enabled() else nullcontext():
        return type(module).forward(twin, *args, **kwargs)


class _View(NamedTuple):
    """A view of a dequantized tensor, without its memory."""

    packing: PackedFormat
    packed: Any
    shape: torch.Size
    strides: tuple[int, ...]
    offset: int


@contextmanager
def _saving_packed(sources: dict[Any, tuple[PackedFormat, torch.Tensor]]) -> Iterator[None]:
    """Let autograd save, in place of any view of these storages, the packed tensor that it was made from."""
    # torch calls only the innermost hooks. Those of a checkpoint or of a sharded store must still get all tensors.
    outer: Any = torch._C._autograd._top_saved_tensors_default_hooks(False)
    save_outside, restore_outside = outer or (torch.detach, torch.detach)

    def save(tensor: torch.Tensor) -> Any:
        if tensor.untyped_storage() not in sources:
            return save_outside(tensor)
        packing, packed = sources[tensor.untyped_storage()]
        return _View(packing, save_outside(packed), tensor.shape, tensor.stride(), int(tensor.storage_offset()))

    def restore(saved: Any) -> Any:
        if not isinstance(saved, _View):
            return restore_outside(saved)
        return saved.packing.unpack(restore_outside(saved.packed)).as_strided(saved.shape, saved.strides, saved.offset)

    try:
        with saved_tensors_hooks(save, restore):
            yield
    finally:
        sources.clear()  # the graph keeps both hooks
