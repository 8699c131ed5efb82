"""How bitsandbytes and compressed-tensors keep the codes and the scales of a layer in 4 bits."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch.nn import functional

from zoray.model.forward.scaled import CODES_PER_ENTRY, Codes, ScaledForward
from zoray.model.weights.bnb import SCALES
from zoray.model.weights.bnb_cpu import level_table


class Bitsandbytes(ScaledForward):
    """A `Linear4bit`, in NF4 or FP4. Its scales are float32."""

    def __init__(self, layer: Any) -> None:
        state = layer.weight.quant_state
        super().__init__(layer, (state.shape[0], state.shape[1]), state.blocksize)

    @property
    def _state(self) -> Any:
        return self.layer.weight.quant_state

    def codes(self, device: torch.device) -> Codes:
        packed = self.layer.weight.data.view(-1).view(torch.uint16).view(self.shape[0], -1)
        return Codes(packed, None, _bitsandbytes_table(self._state.quant_type, device))

    def base(self, device: torch.device) -> torch.Tensor:
        return self._stored(device).float().view(self.scale_shape)

    def rounded(self, scales: torch.Tensor) -> torch.Tensor:
        return scales

    def store(self, scales: torch.Tensor) -> None:
        self._state.absmax = scales.view(-1)

    def _stored(self, device: torch.device) -> torch.Tensor:
        stored: torch.Tensor = self.layer._parameters.get(SCALES, self._state.absmax).detach()
        return stored.to(device)


class DoubleQuantized(Bitsandbytes):
    """One whose scales have 8 bits: scale = level(code) * range + offset, where some hundred scales share a range.

    The library would choose a new offset and new ranges, and so round every scale anew, trained or not. Here the offset
    stays, and a range only widens for a scale that has left it.
    """

    def base(self, device: torch.device) -> torch.Tensor:
        return self._decoded(self._stored(device), self._state.state2.absmax.to(device))

    def rounded(self, scales: torch.Tensor) -> torch.Tensor:
        return self._decoded(*self._encoded(scales))

    def store(self, scales: torch.Tensor) -> None:
        self._state.absmax, self._state.state2.absmax = self._encoded(scales)

    def _encoded(self, scales: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the nearest codes and the ranges, both flat."""
        nested = self._state.state2
        levels = nested.code.to(scales.device)
        centered = scales.view(-1) - self._state.offset.to(scales.device)
        blocks = functional.pad(centered, (0, -len(centered) % nested.blocksize)).view(-1, nested.blocksize)
        ranges = torch.maximum(nested.absmax.to(scales.device), blocks.abs().amax(1))
        codes = torch.bucketize(blocks / ranges.clamp(min=1e-30)[:, None], (levels[1:] + levels[:-1]) * 0.5)
        return codes.view(-1)[: len(centered)].to(torch.uint8), ranges

    def _decoded(self, codes: torch.Tensor, ranges: torch.Tensor) -> torch.Tensor:
        nested = self._state.state2
        levels: torch.Tensor = nested.code.to(codes.device).index_select(0, codes.int())
        levels *= ranges.repeat_interleave(nested.blocksize)[: len(codes)]
        levels += self._state.offset.to(codes.device)
        return levels.view(self.scale_shape)


class CompressedTensors(ScaledForward):
    """A layer in `pack-quantized` integers, with a scale for each group or each row.

    Args:
        dtype: The one in which the export has its scales.
    """

    def __init__(self, layer: Any, dtype: torch.dtype) -> None:
        block = layer.in_features // layer.weight_scale.shape[1]
        super().__init__(layer, (layer.out_features, layer.in_features), block)
        self._dtype = dtype

    def codes(self, device: torch.device) -> Codes:
        zeros = self.layer._parameters.get("weight_zero_point")
        if zeros is not None:
            zeros = _unpack(zeros.detach(), self.scale_shape, packed_dim=0)
        return Codes(self.layer.weight_packed.detach().view(torch.uint16), zeros, _integer_table(device))

    def base(self, device: torch.device) -> torch.Tensor:
        scales: torch.Tensor = self.layer.weight_scale.detach()
        return scales.float()

    def rounded(self, scales: torch.Tensor) -> torch.Tensor:
        return scales.to(self._dtype).float()

    def store(self, scales: torch.Tensor) -> None:
        self.layer.weight_scale.data = self.rounded(scales).to(self.layer.weight_scale.dtype)


@cache
def _bitsandbytes_table(kind: str, device: torch.device) -> torch.Tensor:
    return level_table(kind).to(device)


@cache
def _integer_table(device: torch.device) -> torch.Tensor:
    """Return `Codes.table`: what the library unpacks from each two bytes."""
    packed = torch.arange(1 << 16, dtype=torch.int32).to(torch.uint16).view(torch.int32)
    levels = _unpack(packed[None], (1, CODES_PER_ENTRY << 16), packed_dim=1)
    return levels.float().view(-1).view(torch.complex128).to(device)


def _unpack(packed: torch.Tensor, shape: tuple[int, ...], packed_dim: int) -> torch.Tensor:
    from compressed_tensors.compressors.pack_quantized.helpers import unpack_from_int32

    levels: torch.Tensor = unpack_from_int32(packed, 4, torch.Size(shape), packed_dim)
    return levels
