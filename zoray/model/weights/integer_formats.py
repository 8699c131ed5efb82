"""Matrices in GPTQ, AWQ and compressed-tensors' reordered groups: how each is stored, and one packed form for all.

In all of them, weight = (code - zero point) * scale, and a group of a row's inputs shares the last two.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

PARTS = {
    "qweight": ("qzeros", "scales", "g_idx"),
    "weight_packed": ("weight_zero_point", "weight_scale", "weight_g_idx", "weight_shape"),
}
"""The names that a layer's codes may have in a checkpoint, each with those of its other tensors."""

_AWQ_ORDER = [0, 4, 1, 5, 2, 6, 3, 7]
"""The nibble of an int32 into which AWQ puts each of eight values."""

_WORD_OFFSETS = {2: [0x55555555], 3: [0x24924924, 0x92492492, 0x49249249], 4: [0x11111111], 8: [0x01010101]}
"""By bits: what GPTQModel subtracts from consecutive int32 of zero points, so that a field may borrow from the next.

That is 1 in each field, except with 3 bits. Since version 7, it subtracts 1 from each field of 3 bits by itself.
"""

_AT_ONCE_ON_CPU = 1 << 18
"""Weights that are dequantized at a time. They stay in the cache."""

_AT_ONCE_ON_GPU = 1 << 26


class Layout(NamedTuple):
    """How a matrix is packed: the int32 group of each column if these are reordered; scales; zero points; codes.

    With two codes in a byte, the low bits hold the first half of a row, and the high bits the second. Likewise four.
    """

    rows: int
    columns: int
    groups: int
    codes_per_byte: int
    scale_dtype: torch.dtype
    is_reordered: bool

    @property
    def sizes(self) -> list[int]:
        """Return the bytes of the four parts, and of the padding that aligns a next matrix."""
        scales = self.rows * self.groups
        codes = self.rows * self.columns // self.codes_per_byte
        sizes = [4 * self.columns * self.is_reordered, scales * self.scale_dtype.itemsize, scales, codes]
        return [*sizes, -sum(sizes) % 4]

    def parts(self, packed: torch.Tensor) -> list[torch.Tensor]:
        """Return views of the four parts."""
        group_of, scales, zeros, codes, _ = packed.view(torch.uint8).split_with_sizes(self.sizes)
        by_row = (part.view(self.rows, -1) for part in (scales.view(self.scale_dtype), zeros, codes))
        return [group_of.view(torch.int32), *by_row]

    def unpack(self, packed: torch.Tensor, out: torch.Tensor) -> None:
        """Dequantize into `out`. With scales of 16 bits, the arithmetic is exact until the result is rounded."""
        group_of, scales, zeros, codes = self.parts(packed)
        bits = 8 // self.codes_per_byte
        step = math.ceil((_AT_ONCE_ON_CPU if packed.is_cpu else _AT_ONCE_ON_GPU) / self.columns)
        for first in range(0, self.rows, step):
            rows = slice(first, first + step)
            values = torch.cat([(codes[rows] >> shift) & (2**bits - 1) for shift in range(0, 8, bits)], 1).float()
            zero = zeros[rows].float()
            scale = scales[rows].float()
            if self.is_reordered:
                values.sub_(zero.index_select(1, group_of)).mul_(scale.index_select(1, group_of))
            else:
                values.view(len(values), self.groups, -1).sub_(zero[..., None]).mul_(scale[..., None])
            out[rows] = values


@dataclass(frozen=True)
class IntegerFormat:
    """The `PackedFormat` of a parameter that is one matrix, or those of all experts one after another.

    Attributes:
        is_transposed: Whether the parameter is (in, out), as in GPT-2.
    """

    layouts: tuple[Layout, ...]
    shape: tuple[int, ...]
    dtype: torch.dtype
    is_transposed: bool = False

    @property
    def sizes(self) -> list[int]:
        """Return the bytes of each matrix."""
        return [sum(layout.sizes) for layout in self.layouts]

    def pack(self, matrices: Sequence[StoredMatrix]) -> torch.Tensor:
        """Return the parameter's bytes. They are int8, by which models such as T5 recognize a quantized weight."""
        packed = torch.zeros(sum(self.sizes), dtype=torch.int8)
        for matrix, part in zip(matrices, packed.split_with_sizes(self.sizes), strict=True):
            matrix.pack(part)
        return packed

    def unpack(self, packed: torch.Tensor) -> torch.Tensor:
        """Return the dequantized tensor."""
        heights = [layout.rows for layout in self.layouts]
        values = torch.empty(sum(heights), self.layouts[0].columns, dtype=self.dtype, device=packed.device)
        parts = packed.split_with_sizes(self.sizes)
        for layout, part, out in zip(self.layouts, parts, values.split_with_sizes(heights), strict=True):
            layout.unpack(part, out)
        return values.t() if self.is_transposed else values.view(self.shape)


def storage_of(scheme: Mapping[str, Any]) -> str:
    """Return how a `quantization_config` of GPTQ or AWQ says that its tensors are stored, as `gptq_v2` or `gemm`."""
    if scheme["quant_method"] == "awq":
        return str(scheme.get("version") or scheme.get("format") or "gemm").lower()
    default = "marlin" if scheme.get("is_marlin_format") else "gptq"
    return str(scheme.get("checkpoint_format") or scheme.get("format") or default).lower()


def gptqmodel_version(scheme: Mapping[str, Any]) -> int | None:
    """Return the major version of GPTQModel, if that library has written the checkpoint."""
    match = re.search(r"gptqmodel:(\d+)", str((scheme.get("meta") or {}).get("quantizer")))
    return int(match[1]) if match else None


class StoredMatrix:
    """A quantized layer of a checkpoint. Its shapes tell its bits and groups, which may differ from layer to layer.

    Args:
        parts: Its tensors, by the names in `PARTS`.
        scheme: The checkpoint's `quantization_config`.

    Raises:
        KeyError, ValueError: A tensor is missing, or does not fit the others.
    """

    def __init__(self, parts: Mapping[str, torch.Tensor], scheme: Mapping[str, Any]) -> None:
        self._scheme = scheme
        self._is_awq = scheme["quant_method"] == "awq"
        self._zeros: torch.Tensor | None
        # As in GPTQ, codes are (in, out), and scales and zero points (groups, out).
        if "qweight" in parts:
            self._codes = parts["qweight"]
            self._scales = parts["scales"]
            self._zeros = parts["qzeros"]
            self._bits = 32 * self._zeros.shape[1] // self._scales.shape[1]
            columns = len(self._codes) if self._is_awq else 32 * len(self._codes) // self._bits
        else:
            self._codes = parts["weight_packed"].t()
            self._scales = parts["weight_scale"].t()
            may_lack = any(group["weights"].get("symmetric", True) for group in scheme["config_groups"].values())
            self._zeros = None if may_lack and "weight_zero_point" not in parts else parts["weight_zero_point"].t()
            columns = int(parts["weight_shape"][1])
            self._bits = 32 * len(self._codes) // columns
        groups, rows = self._scales.shape
        words = (columns, rows * self._bits / 32) if self._is_awq else (columns * self._bits / 32, rows)
        if self._bits not in (2, 3, 4, 8) or self._codes.dtype != torch.int32 or self._codes.shape != words:
            raise ValueError("its codes do not fit its scales")
        if self._zeros is not None and len(self._zeros) != groups:
            raise ValueError("its zero points do not fit its scales")
        size = scheme.get("group_size") or -1
        in_order = torch.arange(columns) // (size if math.ceil(columns / size) == groups else columns // groups)
        stored = parts["g_idx"] if scheme.get("desc_act") else parts.get("g_idx", parts.get("weight_g_idx"))
        # compressed-tensors has -1 in a layer that it has not reordered.
        self._group_of = in_order if stored is None or (stored == -1).all() else stored
        if len(self._group_of) != columns or self._group_of.min() < 0 or self._group_of.max() >= groups:
            raise ValueError("its groups do not fit its scales")
        is_reordered = bool((self._group_of != torch.arange(columns) // (columns // groups)).any())
        self.layout = Layout(rows, columns, groups, 8 // self._bits, self._scales.dtype, is_reordered)

    def pack(self, out: torch.Tensor) -> None:
        """Write the matrix in its `layout` into zeroed bytes."""
        group_of, scales, zeros, codes = self.layout.parts(out)
        if self.layout.is_reordered:
            group_of.copy_(self._group_of)
        scales.copy_(self._scales.t())
        zeros.copy_(self.zero_points().t())
        values = self._fields(self._codes).t().contiguous() if self._is_awq else self._fields(self._codes.t())
        for number, part in enumerate(values.chunk(self.layout.codes_per_byte, 1)):
            codes |= part << (8 * number // self.layout.codes_per_byte)

    def contradicts_symmetry(self) -> bool:
        """Return whether the scheme says `sym`, but all zero points are off the middle by the same amount."""
        if not self._scheme.get("sym"):
            return False
        lowest, highest = self.zero_points().aminmax()
        return int(lowest) == int(highest) != 1 << (self._bits - 1)

    def zero_points(self) -> torch.Tensor:
        """Return the zero points (groups, out)."""
        middle = 1 << (self._bits - 1)
        if self._zeros is None:
            return torch.full(self._scales.shape, middle)
        if self._zeros.dtype == torch.int8:  # early versions of compressed-tensors do not pack them
            return self._zeros.int() + middle
        if self._scheme["quant_method"] != "gptq" or storage_of(self._scheme) != "gptq":
            return self._fields(self._zeros)[:, : self.layout.rows]
        version = gptqmodel_version(self._scheme)
        if version is None or (self._bits == 3 and version >= 7):
            return (self._fields(self._zeros)[:, : self.layout.rows] + 1) & (2 * middle - 1)
        offsets = torch.tensor(_WORD_OFFSETS[self._bits])
        words = self._zeros + offsets[torch.arange(self._zeros.shape[1]) % len(offsets)]
        return self._fields(words.int())[:, : self.layout.rows]

    def _fields(self, words: torch.Tensor) -> torch.Tensor:
        """Split int32 (rows, n) into uint8 (rows, n * 32 / bits). Each row is a stream of bits, the lowest first."""
        units = words.reshape(-1).contiguous().view(torch.uint8)
        width = math.lcm(8, self._bits)
        if width > 8:  # eight fields of 3 bits fill three bytes
            units = units[0::3].int() | units[1::3].int() << 8 | units[2::3].int() << 16
        shifted = [(units >> shift) & (2**self._bits - 1) for shift in range(0, width, self._bits)]
        fields = torch.stack(shifted, 1).to(torch.uint8)
        return (fields.view(-1, 8)[:, _AWQ_ORDER] if self._is_awq else fields).view(len(words), -1)
