"""The random directions of SPSA. They are generated from their *address*, (step, index), and never sent or stored.

A *direction* z has an entry of 1 or -1 for each trained weight. For a vector, these are independent random signs. For a
matrix, z = a b^T with two *factors* of random signs: a has one for each row, and b one for each column. So a matrix of
4096 x 4096 needs only 8192 random bits. In both cases E[z z^T] = I (Spall 1992; Sarkar et al. 2025, EGGROLL).

All signs of a direction form one string of bits, in which each parameter owns a fixed range. This *layout* depends only
on names, shapes and dtypes. So every machine, and every shard of a parameter, reads the same signs for the same
weights.

The bits are the raw stream of NumPy's Philox 4x64 counter generator (Salmon et al. 2011), which NumPy guarantees not to
change. The run seed is the key and (step, index) is the counter, so no two directions of a run share a block of bits.

The rest of this module serves Muon, which sends a gradient G as a *sketch* A^T G B. The *bases* A and B are a few
columns of random signs, generated from (step, parameter). They set the second word of the counter, which is 0 for
directions, so bases and directions share no bits either.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass

import numpy as np
import numpy.typing as npt
import torch

from zoray.errors import ModelError
from zoray.ledger.commits import Ranks

BLOCK_BYTES = 32
"""Size of a block of the random generator. Every factor of a direction starts at a multiple of it."""

Bytes = npt.NDArray[np.uint8]
Signs = npt.NDArray[np.int8]
Bases = tuple[Signs | None, Signs | None]
PackedBases = tuple[Bytes, Bytes]
Address = tuple[int, int]
"""(step, index) of a direction."""

_KEY = 0x5A6F_7261_7901
"""Second half of the generator's key: keeps directions apart from other uses of the run seed."""


@dataclass(frozen=True, slots=True)
class ParamSpec:
    """One trained parameter, viewed as a matrix of `rows` x `cols` in row-major order.

    Attributes:
        factored: Whether its direction is the outer product of a left factor (one sign per row) and a right one (one
            sign per column). Otherwise it has one sign per element, and `rows` is 1.
        offset: Byte at which the parameter's signs start in a direction. The left factor comes first.
        row_bytes, col_bytes: Lengths of the left and the right factor. `row_bytes` is 0 if it is not factored.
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
        return self.rows * self.cols

    @property
    def end(self) -> int:
        return self.offset + self.row_bytes + self.col_bytes


@dataclass(frozen=True, slots=True)
class Layout:
    """All trained parameters, sorted by name, and the number of bytes in a direction."""

    specs: tuple[ParamSpec, ...]
    total_bytes: int

    @property
    def numel(self) -> int:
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
        ModelError: There is no parameter, or one is not float32, bfloat16 or float16.
    """
    if not parameters:
        raise ModelError("The model has no trainable parameter.", advice="check `trainable` in the configuration")
    specs: list[ParamSpec] = []
    offset = 0
    for name, tensor in sorted(parameters.items()):
        if tensor.dtype not in (torch.float32, torch.bfloat16, torch.float16):
            what = f"Parameter {name!r} is {tensor.dtype}; only float32, bfloat16 and float16 can be trained."
            raise ModelError(what, advice="choose another dtype, or leave this parameter out of `trainable`")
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
    """Return a parameter's full shape. Under ZeRO-3 the tensor itself is empty, and `ds_shape` has the shape."""
    return tuple(getattr(tensor, "ds_shape", tensor.shape))


def matrix_view(shape: tuple[int, ...]) -> tuple[int, int]:
    """Group the dimensions into two, as equal as possible: (2, 3, 4) -> (6, 4), (5,) -> (1, 5)."""
    splits = [(math.prod(shape[:i]), math.prod(shape[i:])) for i in range(len(shape) + 1)]
    return min(splits, key=lambda split: (split[0] + split[1], split[0]))


def _aligned_bytes(bits: int) -> int:
    """Return the bytes that hold `bits` bits, rounded up to whole blocks."""
    return -(-bits // (8 * BLOCK_BYTES)) * BLOCK_BYTES


def _random_bytes(run_seed: int, counters: Sequence[tuple[int, int, int, int]], count: int) -> Bytes:
    """Return a row for each counter, with the bytes of the `count` 64-bit words that follow it."""
    generator = np.random.Philox(key=np.array([run_seed, _KEY], dtype=np.uint64))
    state = generator.state  # setting it again costs a tenth of a new generator
    words = np.empty((len(counters), count), "<u8")
    for row, counter in zip(words, counters, strict=True):
        state["state"]["counter"][:] = counter
        generator.state = state
        row[:] = generator.random_raw(count)
    return words.view(np.uint8)


def unpack_signs(packed: Bytes, count: int) -> npt.NDArray[np.int8]:
    """Return the first `count` signs of each row of packed bytes: bit 0 is +1, bit 1 is -1."""
    bits = np.unpackbits(packed, axis=-1, count=count, bitorder="little").view(np.int8)
    signs: npt.NDArray[np.int8] = 1 - 2 * bits
    return signs


def vector_bytes(rank: int, length: int) -> int:
    """Return the bytes of one basis vector of `length` signs, rounded up to 64-bit words.

    A basis of full rank is the identity, which takes no bytes.
    """
    return 0 if rank == length else 8 * -(-length // 64)


class Directions:
    """The directions of one run, for a seed with 0 <= run_seed < 2^64."""

    def __init__(self, layout: Layout, run_seed: int) -> None:
        self.layout = layout
        self.run_seed = run_seed
        self._newest_bases: dict[tuple[str, tuple[int, int]], tuple[int, PackedBases]] = {}

    def read(self, addresses: Sequence[Address], start: int, stop: int) -> Bytes:
        """Return bytes [start, stop) of several directions, shape (len(addresses), stop - start)."""
        counters = [(start // BLOCK_BYTES, 0, index, step) for step, index in addresses]
        return _random_bytes(self.run_seed, counters, (stop - start) // 8)

    def bases(self, step: int, spec: ParamSpec, ranks: tuple[int, int]) -> Bases:
        """Return A^T (ranks[0], rows) and B^T (ranks[1], cols) of a parameter in a step. None is the identity."""
        left, right = self.packed_bases(step, spec, ranks)
        return (
            unpack_signs(left, spec.rows) if left.size else None,
            unpack_signs(right, spec.cols) if right.size else None,
        )

    def packed_bases(self, step: int, spec: ParamSpec, ranks: tuple[int, int]) -> PackedBases:
        """Return the signs of `bases` as packed bits, each of shape (rank, `vector_bytes`). Do not modify them.

        Each parameter's latest bases are cached, because all passes of a step and its update need them.
        """

        def basis(side: int, length: int) -> Bytes:
            rank = ranks[side]
            size = vector_bytes(rank, length)
            counter = (0, 1 + spec.offset, side, step)
            return _random_bytes(self.run_seed, [counter], rank * size // 8).reshape(rank, size)

        newest = self._newest_bases.get((spec.name, ranks))
        if newest is None or newest[0] != step:
            newest = step, (basis(0, spec.rows), basis(1, spec.cols))
            self._newest_bases[spec.name, ranks] = newest
        return newest[1]


@dataclass(frozen=True, slots=True)
class SketchSpec:
    """Where the sketch C = A^T G B of one parameter's gradient G is stored.

    Attributes:
        index: The parameter's position in the layout.
        ranks: Rows and columns of C.
        entries: Range of C in the flat array of all sketches.
        left, right: Byte ranges of A^T and B^T in the flat array of all bases; empty for the identity.
    """

    parameter: ParamSpec
    index: int
    ranks: Ranks
    entries: slice
    left: slice
    right: slice


class SketchLayout:
    """Arranges the sketches of all parameters in one flat array and their bases in another, for one copy to a GPU.

    Args:
        ranks: Ranks of each parameter of the layout, or (0, 0) if it has no sketch.

    Attributes:
        specs: Each sketch by its parameter's name, in the order of the layout.
        basis_bytes: Size of all bases of one step.
    """

    def __init__(self, directions: Directions, ranks: Sequence[Ranks]) -> None:
        self._directions = directions
        self.specs: dict[str, SketchSpec] = {}
        self.entries = 0
        self.basis_bytes = 0
        for index, (parameter, (left_rank, right_rank)) in enumerate(zip(directions.layout.specs, ranks, strict=True)):
            if not (left_rank and right_rank):
                continue
            entries = _span(self.entries, left_rank * right_rank)
            left = _span(self.basis_bytes, left_rank * vector_bytes(left_rank, parameter.rows))
            right = _span(left.stop, right_rank * vector_bytes(right_rank, parameter.cols))
            self.specs[parameter.name] = SketchSpec(parameter, index, (left_rank, right_rank), entries, left, right)
            self.entries = entries.stop
            self.basis_bytes = right.stop

    def packed_bases(self, step: int) -> Bytes:
        packed = np.empty(self.basis_bytes, np.uint8)
        for spec in self.specs.values() if self.basis_bytes else ():
            left, right = self._directions.packed_bases(step, spec.parameter, spec.ranks)
            packed[spec.left] = left.reshape(-1)
            packed[spec.right] = right.reshape(-1)
        return packed


def _span(start: int, size: int) -> slice:
    return slice(start, start + size)
