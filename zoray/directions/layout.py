"""Which bits of a direction belong to which trained parameter.

A direction is one string of bits, and each parameter owns a fixed range of it. So every machine,
and every shard of a parameter, reads the same signs for the same weights. The layout depends only
on names, shapes and dtypes.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass

import torch

from zoray.errors import ModelError

BLOCK_BYTES = 32
"""One block of the random generator. Every factor of a direction starts at a multiple of it."""


@dataclass(frozen=True, slots=True)
class ParamSpec:
    """One trained parameter, viewed as a matrix of `rows` x `cols` in row-major order.

    Attributes:
        factored: says whether the direction of this parameter is an outer product of a left factor (one sign per row)
            and a right factor (one sign per column). Otherwise it has one sign per element, and `rows` is 1.
        offset: says where the parameter's bytes begin in a direction: first the left factor, then the right one.
        row_bytes, col_bytes: are the length of the two factors; `row_bytes` is 0 if not factored.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    rows: int
    cols: int
    factored: bool
    offset: int
    row_bytes: int
    col_bytes: int

    @property
    def numel(self) -> int:
        """Return the number of elements."""
        return self.rows * self.cols

    @property
    def end(self) -> int:
        """Return where the parameter's bytes end in a direction."""
        return self.offset + self.row_bytes + self.col_bytes


@dataclass(frozen=True, slots=True)
class Layout:
    """All trained parameters, sorted by name, and the number of bytes in a direction."""

    specs: tuple[ParamSpec, ...]
    total_bytes: int

    @property
    def numel(self) -> int:
        """Return the number of trained weights."""
        return sum(spec.numel for spec in self.specs)

    @property
    def main_dtype(self) -> torch.dtype:
        """Return the dtype of the largest parameter."""
        dtype: torch.dtype = getattr(torch, max(self.specs, key=lambda spec: spec.numel).dtype)
        return dtype

    @property
    def identity(self) -> str:
        """Return the digest (hex) of the layout. Replicas can share a ledger only if theirs are equal."""
        description = json.dumps([asdict(spec) for spec in self.specs], sort_keys=True)
        return hashlib.sha256(description.encode()).hexdigest()[:32]


def trainable_parameters(model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """Return the parameters that require a gradient, sorted by name. A tied parameter appears once."""
    return dict(sorted((name, p) for name, p in model.named_parameters() if p.requires_grad))


def make_layout(parameters: Mapping[str, torch.Tensor]) -> Layout:
    """Give each parameter its range of a direction's bytes.

    Raises:
        ModelError: there is no parameter, or one is not float32, bfloat16 or float16.
    """
    if not parameters:
        raise ModelError("The model has no trainable parameter.", advice="check `trainable` in the configuration")
    specs: list[ParamSpec] = []
    offset = 0
    for name, tensor in sorted(parameters.items()):
        if tensor.dtype not in (torch.float32, torch.bfloat16, torch.float16):
            raise ModelError(
                f"Parameter {name!r} is {tensor.dtype}; only float32, bfloat16 and float16 can be trained.",
                advice="choose another dtype, or leave this parameter out of `trainable`",
            )
        shape = shape_of(tensor)
        rows, cols = matrix_view(shape)
        factored = rows + cols <= rows * cols
        if not factored:
            rows, cols = 1, math.prod(shape)
        row_bytes = _aligned_bytes(rows) if factored else 0
        dtype = str(tensor.dtype).removeprefix("torch.")
        spec = ParamSpec(name, shape, dtype, rows, cols, factored, offset, row_bytes, _aligned_bytes(cols))
        specs.append(spec)
        offset = spec.end
    return Layout(tuple(specs), offset)


def shape_of(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the shape of a parameter. One that ZeRO-3 has partitioned is empty, and has its shape as `ds_shape`."""
    return tuple(getattr(tensor, "ds_shape", tensor.shape))


def matrix_view(shape: tuple[int, ...]) -> tuple[int, int]:
    """Group the dimensions into two, as equal as possible: (2, 3, 4) -> (6, 4), (5,) -> (1, 5)."""
    splits = [(math.prod(shape[:i]), math.prod(shape[i:])) for i in range(len(shape) + 1)]
    return min(splits, key=lambda split: (split[0] + split[1], split[0]))


def _aligned_bytes(bits: int) -> int:
    """Return the bytes that hold so many bits, rounded up to whole blocks."""
    return -(-bits // (8 * BLOCK_BYTES)) * BLOCK_BYTES
