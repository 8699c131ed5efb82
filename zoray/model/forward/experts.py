"""Experts in 4 or 8 bits. transformers holds all experts of a block in one tensor, which it does not quantize.

Such a tensor becomes one of `packed_weights`. `bitsandbytes.nn.parametrize` does not serve here: it keeps the scales
outside the module, and autograd keeps its copies of all blocks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from zoray.model.forward.packed_weights import mark_packed

_BLOCK = 64
"""Weights of a row that share a scale, as in the 4-bit layers of bitsandbytes."""

_BLOCKS_AT_ONCE = 1 << 15
"""Bounds the temporary tensors, which take some 20 bytes a weight."""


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


def pack_experts(module: nn.Module, name: str, values: torch.Tensor, kind: str) -> nn.Parameter:
    """Return the parameter that a module must get in place of these values, and let its forward unpack it."""
    packing = Format(kind, tuple(values.shape), values.dtype)
    mark_packed(module, name, packing)
    return nn.Parameter(packing.pack(values), requires_grad=False)
