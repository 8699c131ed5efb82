"""Experts in 4 or 8 bits. transformers holds all experts of a block in one tensor, which it does not quantize.

Such a tensor becomes one plain parameter of bytes, so that any weight store can move it. Its module runs its own code
on a dequantized copy, which exists only during the call. `bitsandbytes.nn.parametrize` does not serve here: it keeps
the scales outside the module, and autograd keeps its copies of all blocks.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.autograd.graph import disable_saved_tensors_hooks, saved_tensors_hooks
from torch.nn import functional

_BLOCK = 64
"""Weights of a row that share a scale, as in the 4-bit layers of bitsandbytes."""

_BLOCKS_AT_ONCE = 1 << 15
"""Bounds the temporary tensors, which take some 20 bytes a weight."""

_FORMATS = "zoray_expert_formats"
"""Name of a module's attribute with the `Format` of each of its packed parameters."""


@dataclass(frozen=True)
class Format:
    """How a tensor is packed: the codes of all blocks, then their float32 scales. Each row begins a new block.

    Attributes:
        kind: `nf4`, `fp4` or `int8`.
        shape, dtype: Those of the unpacked tensor.
    """

    kind: str
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        return self._blocks * (self._code_bytes + 4)

    def pack(self, values: torch.Tensor) -> torch.Tensor:
        """Return the bytes that stand for the values, flat."""
        packed = torch.empty(self.nbytes, dtype=torch.uint8, device=values.device)
        padding = -self.shape[-1] % _BLOCK
        blocks = (functional.pad(values, (0, padding)) if padding else values).detach().reshape(-1, _BLOCK)
        for part, codes, scales in _in_chunks(blocks, *self._parts(packed)):
            if self.kind == "int8":
                scales.copy_(part.abs().amax(1, keepdim=True)).mul_(1 / 127)
                codes.view(torch.int8).copy_((part / scales.clamp(min=1e-30)).round_())
            else:
                new_codes, state = _bitsandbytes().quantize_4bit(part, blocksize=_BLOCK, quant_type=self.kind)
                codes.copy_(new_codes.view_as(codes))
                scales.copy_(state.absmax.view_as(scales))
        return packed

    def unpack(self, packed: torch.Tensor) -> torch.Tensor:
        """Return the dequantized tensor."""
        codes, scales = self._parts(packed.detach())
        if self.kind == "int8":
            blocks = torch.empty(codes.shape, dtype=self.dtype, device=packed.device)
            for part, its_codes, its_scales in _in_chunks(blocks, codes, scales):
                torch.mul(its_codes.view(torch.int8), its_scales, out=part)
        else:
            blocks = self._unpack_4_bits(codes, scales)
        return blocks.view(*self.shape[:-1], -1)[..., : self.shape[-1]].contiguous()

    def _unpack_4_bits(self, codes: torch.Tensor, scales: torch.Tensor) -> torch.Tensor:
        library = _bitsandbytes()

        def unpack(codes: torch.Tensor, scales: torch.Tensor) -> Any:
            shape = torch.Size((len(codes), _BLOCK))
            state = library.QuantState(scales.view(-1), shape, blocksize=_BLOCK, quant_type=self.kind, dtype=self.dtype)
            return library.dequantize_4bit(codes.view(-1, 1), state)

        most = (1 << 30) // _BLOCK  # the kernels of GPUs count weights in an int32
        parts = list(map(unpack, codes.split(most), scales.split(most)))  # type: ignore[no-untyped-call]
        return torch.cat(parts) if len(parts) > 1 else torch.as_tensor(parts[0])

    @property
    def _blocks(self) -> int:
        return math.prod(self.shape[:-1]) * math.ceil(self.shape[-1] / _BLOCK)

    @property
    def _code_bytes(self) -> int:
        return _BLOCK if self.kind == "int8" else _BLOCK // 2

    def _parts(self, packed: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return views of the codes (blocks, bytes) and of the scales (blocks, 1)."""
        border = self._blocks * self._code_bytes
        return packed[:border].view(self._blocks, -1), packed[border:].view(torch.float32).view(self._blocks, 1)


def _in_chunks(*tensors: torch.Tensor) -> Iterator[list[torch.Tensor]]:
    for first in range(0, len(tensors[0]), _BLOCKS_AT_ONCE):
        yield [tensor[first : first + _BLOCKS_AT_ONCE] for tensor in tensors]


def _bitsandbytes() -> Any:
    import bitsandbytes

    return bitsandbytes.functional


def formats_of(module: nn.Module) -> Mapping[str, Format]:
    """Return the format of each of a module's own packed parameters, by name."""
    formats: Mapping[str, Format] = vars(module).get(_FORMATS, {})
    return formats


def quantized_experts(model: nn.Module) -> dict[str, Format]:
    """Return the format of each packed parameter of a loaded model, by its full name."""
    modules = model.named_modules()
    return {f"{path}.{name}": packing for path, module in modules for name, packing in formats_of(module).items()}


def pack_experts(module: nn.Module, name: str, values: torch.Tensor, kind: str) -> nn.Parameter:
    """Return the parameter that a module must get in place of these values, and let its forward unpack it."""
    packing = Format(kind, tuple(values.shape), values.dtype)
    vars(module).setdefault(_FORMATS, {})[name] = packing
    vars(module)["forward"] = partial(_forward, module)
    return nn.Parameter(packing.pack(values), requires_grad=False)


def dequantize_experts(model: nn.Module) -> None:
    """Replace all packed parameters by the values that the model has computed with, on the CPU."""
    for module in filter(formats_of, model.modules()):
        del vars(module)["forward"]
        for name, packing in vars(module).pop(_FORMATS).items():
            values = packing.unpack(module.get_parameter(name)).cpu()
            setattr(module, name, nn.Parameter(values, requires_grad=False))


def _forward(module: Any, *args: Any, **kwargs: Any) -> Any:
    makers = {name: partial(packing.unpack, module._parameters[name]) for name, packing in formats_of(module).items()}
    twin = copy.copy(module)
    values = {name: make() for name, make in makers.items()}
    vars(twin).update(values)  # an attribute of the instance hides the parameter of that name
    is_kept = torch.is_grad_enabled() and not _is_checkpointed()
    with _made_again({values[name].untyped_storage(): makers[name] for name in values}) if is_kept else nullcontext():
        return type(module).forward(twin, *args, **kwargs)


def _is_checkpointed() -> bool:
    """Return whether a checkpoint takes what autograd saves. It keeps the tensors of one block at a time."""
    try:
        with disable_saved_tensors_hooks("hooks are in use"):
            return False
    except RuntimeError:
        return True


class _View(NamedTuple):
    """A view of a tensor that `make` can make again."""

    make: Callable[[], torch.Tensor]
    shape: torch.Size
    strides: tuple[int, ...]
    offset: int


@contextmanager
def _made_again(makers: dict[Any, Callable[[], torch.Tensor]]) -> Iterator[None]:
    """Let autograd save, in place of any view of these storages, the function that makes it."""

    def save(tensor: torch.Tensor) -> torch.Tensor | _View:
        make = makers.get(tensor.untyped_storage())
        return _View(make, tensor.shape, tensor.stride(), int(tensor.storage_offset())) if make else tensor.detach()

    def restore(saved: torch.Tensor | _View) -> torch.Tensor:
        return saved.make().as_strided(saved.shape, saved.strides, saved.offset) if isinstance(saved, _View) else saved

    try:
        with saved_tensors_hooks(save, restore):
            yield
    finally:
        makers.clear()  # the graph keeps both hooks
