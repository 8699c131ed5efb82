"""4-bit weights on a CPU: quantizing them, and multiplying by them, in pieces that stay in the cache.

bitsandbytes makes several float32 copies of a whole matrix to quantize it, and a whole dequantized one for each
product. Its format has two codes in a byte, the first in the high half, and a float32 scale for each `BLOCK` weights.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

BLOCK = 64

_PIECE = 1 << 19
"""Weights that are converted at a time."""

_LARGEST_PIECE = 1 << 23

_CELLS = 1 << 14
"""Cells of the table of codes between 0 and 1."""

_UNDECIDED = 16
"""The table's entry for a cell near the boundary between two codes."""

_COMPARED = 64 * BLOCK
"""Weights of each matrix that the library quantizes too."""


@cache
def correct_dequantization() -> torch.library.Library:
    """Let bitsandbytes dequantize a matrix as one row if its blocks go on in the next row, for good in this process.

    Its kernel for AVX-512 gives such a matrix the wrong scales (0.50). The result must be kept, which the cache does.
    """
    kernel = torch.library.get_kernel("bitsandbytes::dequantize_4bit", "CPU")

    def dequantize(keys: Any, codes: Any, scales: Any, block: int, kind: str, shape: list[int], dtype: Any) -> Any:
        if shape[-1] % block == 0:
            return kernel.call_boxed(keys, codes, scales, block, kind, shape, dtype)
        return kernel.call_boxed(keys, codes, scales, block, kind, [1, math.prod(shape)], dtype).view(shape)

    library = torch.library.Library("bitsandbytes", "IMPL")  # type: ignore[no-untyped-call]
    with warnings.catch_warnings(action="ignore"):  # that a kernel is replaced
        library.impl("dequantize_4bit", dequantize, "CPU", with_keyset=True, allow_override=True)  # type: ignore[no-untyped-call]
    return library


@contextmanager
def quantizing_in_pieces() -> Iterator[None]:
    """Let bitsandbytes quantize large matrices with the same bits, in less time and memory, during the block."""
    try:
        from bitsandbytes import functional
    except ImportError:  # transformers says what to install
        yield
        return
    with patch.object(functional, "quantize_4bit", partial(_quantize, functional.quantize_4bit)):
        yield


def _quantize(by_library: Callable[..., Any], weight: torch.Tensor, *arguments: Any, **settings: Any) -> Any:
    """Return what `quantize_4bit` returns. It does all the work unless it agrees with us on the first weights."""
    if not arguments and weight.is_cpu and weight.numel() >= _PIECE and weight.numel() % BLOCK == 0:
        blocks = weight.detach().reshape(-1, BLOCK)
        first, state = by_library(blocks[: _COMPARED // BLOCK], **settings)
        if state.blocksize == BLOCK and not state.nested and first.dtype == torch.uint8:
            packed, scales = _codes_and_scales(blocks, state.quant_type)
            agrees = torch.equal(packed[: len(first)], first) and torch.equal(scales[: len(state.absmax)], state.absmax)
            if agrees and scales.isfinite().all():
                state.absmax = scales
                state.shape = weight.shape
                return packed, state
    return by_library(weight, *arguments, **settings)


def _codes_and_scales(blocks: torch.Tensor, kind: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the packed codes (weights / 2, 1) and the scales of weights (blocks, `BLOCK`)."""
    table = _code_table(kind)
    packed = torch.empty(blocks.numel() // 2, 1, dtype=torch.uint8)
    scales = torch.empty(len(blocks), dtype=torch.float32)
    count = _PIECE // BLOCK
    pieces = torch.split(blocks, count), torch.split(packed, _PIECE // 2), torch.split(scales, count)
    for piece, out, scale in zip(*pieces, strict=True):
        values = piece.to(torch.float32, copy=True)
        torch.amax(values.abs(), 1, out=scale)
        if not scale.isfinite().all():
            break  # the caller sees it too
        values = values.mul_(1.0 / scale.clamp(min=1e-38)[:, None]).view(-1)
        codes = table.index_select(0, (values * _CELLS).add_(_CELLS + 1).int()).numpy()
        undecided = np.flatnonzero(codes == _UNDECIDED)
        codes[undecided] = _library_codes(values[torch.from_numpy(undecided)], kind).numpy()
        pairs = codes.view("<u2")
        out.view(-1).copy_(torch.from_numpy((pairs << 4 | pairs >> 8).astype(np.uint8)))
    return packed, scales


@cache
def _code_table(kind: str) -> torch.Tensor:
    """Return the code of all values in each cell of [-1, 1], with a margin for the rounding of its index."""
    starts = torch.arange(-_CELLS - 1, _CELLS + 2, dtype=torch.float32)
    below = _library_codes((starts - 1) / _CELLS, kind)
    above = _library_codes((starts + 2) / _CELLS, kind)
    return below.where(below == above, _UNDECIDED)


def _library_codes(values: torch.Tensor, kind: str) -> torch.Tensor:
    """Return the library's code of each value in [-1, 1]. Each block gets a 1, so that its scale is 1."""
    blocks = torch.nn.functional.pad(values.clamp(-1, 1), (0, BLOCK - 1 - len(values) % (BLOCK - 1)))
    blocks = torch.nn.functional.pad(blocks.view(-1, BLOCK - 1), (0, 1), value=1.0)
    packed, _ = torch.ops.bitsandbytes.quantize_4bit(blocks, BLOCK, kind, torch.uint8)
    return torch.cat([packed >> 4, packed & 15], 1).view(-1, BLOCK)[:, :-1].reshape(-1)[: len(values)]


def suits_pieces(x: torch.Tensor, state: Any) -> bool:
    """Return whether `product` and `transposed_product` take these inputs and a weight with this `QuantState`."""
    rows, columns = state.shape
    is_plain = state.blocksize == BLOCK and not state.nested and columns % BLOCK == 0
    return bool(x.is_cpu and is_plain and rows * columns >= _PIECE)


def product(x: torch.Tensor, packed: torch.Tensor, state: Any) -> torch.Tensor:
    """Return x W^T in the dtype of x, which has the shape (tokens, in)."""
    inputs = x.to(_product_dtype(x))
    outputs = x.new_empty(len(x), state.shape[0])
    for rows, weight in _pieces(packed, state, inputs):
        outputs[:, rows] = inputs @ weight.t()
    return outputs


def transposed_product(delta: torch.Tensor, packed: torch.Tensor, state: Any) -> torch.Tensor:
    """Return delta W in the dtype of delta, which has the shape (tokens, out)."""
    inputs = delta.to(_product_dtype(delta))
    total = delta.new_zeros(len(delta), state.shape[1], dtype=torch.float32)
    for rows, weight in _pieces(packed, state, inputs):
        total += inputs[:, rows] @ weight
    return total.to(delta.dtype)


def _product_dtype(x: torch.Tensor) -> torch.dtype:
    """Return float32, unless the CPU multiplies in bfloat16. Without that, torch takes up to 50 times as long."""
    from bitsandbytes.functional import has_avx512bf16

    library: Any = has_avx512bf16
    return x.dtype if x.dtype == torch.bfloat16 and library() else torch.float32


def _pieces(packed: torch.Tensor, state: Any, inputs: torch.Tensor) -> Iterator[tuple[slice, torch.Tensor]]:
    """Yield some rows of the weight at a time, dequantized. With many tokens, a product needs more rows to be fast."""
    height, width = state.shape
    count = max(1, min(max(_PIECE, len(inputs) * width), _LARGEST_PIECE) // width)
    table = level_table(state.quant_type)
    quadruples = packed.view(height, -1).view(torch.uint16)
    scales = state.absmax.view(height, -1, 1)
    buffer = table.new_empty(count * width // 4)
    for start in range(0, height, count):
        rows = slice(start, start + count)
        codes = quadruples[rows].view(-1).int()
        levels = torch.index_select(table, 0, codes, out=buffer[: len(codes)]).view(torch.float32)
        yield rows, levels.view(-1, width // BLOCK, BLOCK).mul_(scales[rows]).view(-1, width).to(inputs.dtype)


@cache
def level_table(kind: str) -> torch.Tensor:
    """Return the four float32 levels of each two bytes, as one number: torch looks those up faster than rows."""
    packed = torch.arange(1 << 16, dtype=torch.int32).to(torch.uint16).view(torch.uint8)
    count = 2 * len(packed)
    ones = torch.ones(count // BLOCK, dtype=torch.float32)
    levels: torch.Tensor = torch.ops.bitsandbytes.dequantize_4bit(packed, ones, BLOCK, kind, (1, count), torch.float32)
    return levels.view(-1).view(torch.complex128)
