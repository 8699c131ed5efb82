"""The codec of AdamW: a whole gradient in a few bits a weight, as slopes along seeded orthogonal directions.

The gradient is cut into blocks of 128 numbers, and each block is multiplied by a seeded orthogonal matrix. The results,
its slopes, are close to normally distributed whatever the gradient was. So one fixed set of levels suits all blocks,
and one constant removes the bias of the rounding (DRIVE and EDEN, Vargaftik et al. 2021 and 2022).

All results have the same bits on any machine. Matrices are multiplied only where they hold integers and every partial
sum is exact, and every other operation is one IEEE 754 rounding. The coordinator has no torch, so this code takes the
arrays of NumPy as well.
"""

from __future__ import annotations

import hashlib
import math
import os
import struct
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property, lru_cache, reduce
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from zoray._core.codecs import base
from zoray._core.codecs.base import GradientCodec, Shapes, Weighted
from zoray._core.ledger.commits import SLOPE_BLOCK, Commit, RoundedSlopes, float32
from zoray._core.methods.base import mean
from zoray._core.records import NOT_FINITE, PassResult, PassSketches
from zoray._core.update.exact import row_sums

if TYPE_CHECKING:
    import torch

    from zoray._core.replica import Replica

Array = Any
"""An array of NumPy, or a tensor of torch."""

Floats = npt.NDArray[np.float32]
Table = npt.NDArray[np.generic]

_QUARTER_OCTAVES = (1.0, 1.1892071, 1.4142135, 1.6817929)
_SCALES = np.array([math.ldexp(_QUARTER_OCTAVES[code % 4], code // 4 - 20) for code in range(256)], np.float32)
"""RMS that each value of a block's scale byte stands for: 2^-20 to 2^44."""

_SCALE_BORDERS = SLOPE_BLOCK * _SCALES[:-1] * _SCALES[1:]
"""Sums of squares at which a block gets the next scale."""

_DECODED_SCALES = np.concatenate([np.zeros(1, np.float32), _SCALES[1:]])
"""Scales as they are decoded. The lowest is 0, so that a weight without a gradient gets no rounding noise."""

LARGEST = 2.0**43
"""Largest value that a pass may round."""

_FIXED_POINT = 1024
"""RMS of the integers to which a block is rounded. Its product with a rotation then stays below 2^24."""

_CHUNK = 1024
"""Blocks per chunk. They stay in a CPU's cache, and memory does not grow with the adapter."""

_MOST_THREADS = 8

_LEVEL_CHANGES = 2.8
"""The c with which rounding to b bits turns a relative difference d into a squared one of about c d / 2^b."""


class MeanSlopes(NamedTuple):
    """The gradient of a step, rotated and rounded once more, and the mean RMS of its passes' gradients."""

    slopes: RoundedSlopes
    rms: float


@dataclass(frozen=True, kw_only=True)
class SlopeCodec(GradientCodec[MeanSlopes]):
    """Sends the gradient of a pass's mean loss.

    Attributes:
        bits: Size of a slope: 1, 2, 4 or 8.
        seed: Seed of the rotations.
    """

    bits: int
    seed: int

    def plan(self, replica: Replica, unreached: Collection[str]) -> Shapes:
        """Ask for the whole gradient of each parameter."""
        specs = replica.layout.specs
        return Shapes([(spec.rows, spec.cols) for spec in specs], [1.0] * len(specs))

    def rounded(self, replica: Replica, step: int, values: torch.Tensor, loss: float, targets: int) -> PassResult:
        """Divide the gradient by each weight's usual size, project it on the step's directions, and round it.

        After the optimizer's own normalization, the rounding noise is then equally large for all weights.
        """
        gradient = values.mul_(1 / targets)
        rms = float32(math.sqrt(float(gradient.dot(gradient)) / len(gradient)))
        if not math.isfinite(rms):
            return NOT_FINITE
        blocks = replica.optimizer.normalized(gradient).clamp_(-LARGEST, LARGEST)
        of_passes, _ = rotations(self.seed, step)
        scales, slopes = Rounding(self.bits).encode(blocks, of_passes, TorchArrays(blocks.device))
        return PassResult((), 0.0, loss, sketches=PassSketches(targets, scales, slopes), gradient_rms=rms)

    def size_defect(self, sketches: PassSketches) -> str | None:
        """Require a scale and the slopes of each block."""
        return base.wrong_sizes(sketches, self._blocks, self._blocks * Rounding(self.bits).block_bytes)

    def mean(self, step: int, passes: Sequence[Weighted], scale: float) -> tuple[MeanSlopes, int]:
        """Combine the slopes, which all have the same directions. Project the result on new ones, and round it."""
        rounding = Rounding(self.bits)
        _, rotation = rotations(self.seed, step)
        blocks = self._blocks
        targets = sum(weighted.targets for weighted in passes)
        is_robust = base.is_robust_mean(self.aggregation, len(passes))

        def combine(start: int) -> tuple[bytes, bytes, Floats]:
            """Return a chunk's scales and slopes, and the squared distance of each pass from a robust mean."""
            chunk = range(start, min(start + _CHUNK, blocks))
            if is_robust:
                values = np.stack([rounding.values(weighted.sketches, chunk, scale) for weighted in passes])
                center = base.robust_mean(values, self.aggregation)
                return *rounding.encode(center, rotation), np.square(values - center).sum((1, 2))
            center = np.zeros((len(chunk), SLOPE_BLOCK), np.float32)
            for weighted in passes:
                center += rounding.values(weighted.sketches, chunk, scale * weighted.targets / targets)
            return *rounding.encode(center, rotation), np.zeros(0, np.float32)

        # Chunks are independent, so the number of threads changes no bit.
        with ThreadPoolExecutor(min(_MOST_THREADS, os.cpu_count() or 1)) as threads:
            scales, packed, distances = zip(*threads.map(combine, range(0, blocks, _CHUNK)), strict=True)
        outliers = base.count_outliers(np.sum(distances, axis=0, dtype=np.float64)) if is_robust else 0
        rms = mean([weighted.result.gradient_rms or 0.0 for weighted in passes] or [0.0])
        return MeanSlopes(RoundedSlopes(self.bits, b"".join(scales), b"".join(packed)), rms), outliers

    def commit_bytes(self, weights: int) -> int:
        return Rounding(self.bits).total_bytes(weights)

    def decoded(self, sketches: PassSketches) -> npt.NDArray[np.float64]:
        return Rounding(self.bits).values(sketches, range(len(sketches.scales)), 1.0).astype(np.float64).reshape(-1)

    def per_target(self, sketches: PassSketches) -> npt.NDArray[np.float64]:
        return self.decoded(sketches)

    @property
    def rounding_variance(self) -> float:
        return _GRIDS[self.bits].variance

    def rounded_error(self, error: float) -> float:
        """Return a larger error: a proportional share of the slopes moves to the next level, which is far away."""
        return math.sqrt(error * (error + _LEVEL_CHANGES / 2**self.bits))

    @property
    def _blocks(self) -> int:
        return sum(math.ceil(rows * cols / SLOPE_BLOCK) for rows, cols in self.shapes.ranks)


def committed_gradient(slopes: RoundedSlopes, seed: int, step: int, device: torch.device) -> torch.Tensor:
    """Undo both projections of a commit's slopes. The result is in units of each weight's usual size, (blocks, 128)."""
    arrays = TorchArrays(device)
    levels, factors = Rounding(slopes.bits).decode(slopes.scales, slopes.packed, arrays)
    of_passes, of_commit = rotations(seed, step)
    both = of_passes.then(of_commit)
    # float32 holds these integers too, but a global setting of torch can lower the precision of its products.
    gradient: torch.Tensor = (levels.double() @ arrays.put(both.matrix.T).double()).float()
    return gradient.mul_(factors * (1 / both.length))


def commit_integers(commit: Commit) -> npt.NDArray[np.integer[Any]]:
    """Return the integers of a commit, in the order of its record: levels of slopes, or sketches and coefficients."""
    if commit.slopes:
        levels, _ = Rounding(commit.slopes.bits).decode(commit.slopes.scales, commit.slopes.packed)
        return np.asarray(levels, np.int16).reshape(-1)
    sketched = np.frombuffer(commit.sketches.coefficients if commit.sketches else b"", np.int8)
    return np.concatenate([sketched, np.array(commit.coefficients, np.int8)])


class _Grid(NamedTuple):
    """The levels for a standard normal number y (Max 1960).

    Attributes:
        spacing: Distance between two thresholds.
        levels: Integers, so that their product with a rotation is exact.
        unit: 1 / E[level(y) y]. With this factor, the rounded vector is right on average.
        variance: E[(unit level(y) - y)^2].
    """

    spacing: float
    levels: tuple[int, ...]
    unit: float
    variance: float


_GRIDS = {
    1: _Grid(1.0, (-1, 1), 1.2533, 0.571),
    2: _Grid(0.9816, (-10, -3, 3, 10), 0.17113, 0.133),
    4: _Grid(0.3352, tuple(range(-15, 16, 2)), 0.16956, 0.0117),
    8: _Grid(0.0308, tuple(range(-255, 256, 2)), 0.015401, 0.0001),
}


class Rotation(NamedTuple):
    """A matrix of integers whose columns are orthogonal, and the length that all of them have."""

    matrix: Floats
    length: float

    def then(self, other: Rotation) -> Rotation:
        """Return the rotation that does this one first, and then the other."""
        return Rotation(self.matrix @ other.matrix, self.length * other.length)


@lru_cache(maxsize=4)
def rotations(seed: int, step: int) -> tuple[Rotation, Rotation]:
    """Return the rotation of a step's passes, and the one that the coordinator applies to their sum.

    Each is made of rounds: seeded signs, then a Walsh-Hadamard transform. A pass takes two rounds, because after one
    the slopes of a sparse gradient are far from normal.
    """
    stream = hashlib.shake_128(b"zoray slopes" + struct.pack("<QQ", seed, step)).digest(3 * SLOPE_BLOCK // 8)
    signs = 1 - 2 * np.unpackbits(np.frombuffer(stream, np.uint8)).astype(np.float32).reshape(3, SLOPE_BLOCK, 1)
    first, second, third = (Rotation(column * _hadamard(), math.sqrt(SLOPE_BLOCK)) for column in signs)
    return first.then(second), third


@lru_cache
def _hadamard() -> Floats:
    pair: Array = np.array([[1, 1], [1, -1]], np.float32)
    return np.asarray(reduce(np.kron, [pair] * (SLOPE_BLOCK.bit_length() - 1)), np.float32)


class Arrays:
    """The operations in which NumPy and torch differ. This class has those of NumPy."""

    library: ModuleType = np

    def put(self, array: Table) -> Array:
        """Return an array of NumPy as one of this library, on its device."""
        return array

    def look_up(self, table: Table, indices: Array) -> Array:
        """Return the rows of a table at flat uint8 indices."""
        return table.take(indices, axis=0)

    def to_bytes(self, values: Array) -> bytes:
        return bytes(values.tobytes())


class TorchArrays(Arrays):
    """The same operations in torch, on a device."""

    def __init__(self, device: torch.device) -> None:
        import torch

        self.library = torch
        self._device = device

    def put(self, array: Table) -> Array:
        return self.library.from_numpy(array.copy()).to(self._device)

    def look_up(self, table: Table, indices: Array) -> Array:
        if self._device.type == "cpu":  # NumPy is several times faster for rows this short
            return self.library.from_numpy(super().look_up(table, indices.numpy()))
        return self.put(table).index_select(0, indices.int())

    def to_bytes(self, values: Array) -> bytes:
        return super().to_bytes(values.cpu().numpy())


_NUMPY = Arrays()


@dataclass(frozen=True)
class Rounding:
    """Turns blocks into a scale byte for each and `bits` bits a slope, and back."""

    bits: int

    @property
    def block_bytes(self) -> int:
        """Return the bytes of a block's slopes, without its scale."""
        return SLOPE_BLOCK * self.bits // 8

    def total_bytes(self, weights: int) -> int:
        """Return the bytes of the slopes and scales for a number of weights."""
        return math.ceil(weights / SLOPE_BLOCK) * (1 + self.block_bytes)

    def encode(self, blocks: Array, rotation: Rotation, arrays: Arrays = _NUMPY) -> tuple[bytes, bytes]:
        """Return the scales and the packed slopes of finite float32 values (blocks, 128)."""
        library = arrays.library
        grid = _GRIDS[self.bits]
        codes = library.searchsorted(arrays.put(_SCALE_BORDERS), row_sums(blocks * blocks).reshape(-1))
        codes = library.asarray(codes, dtype=library.uint8)
        integers = blocks * arrays.look_up(_FIXED_POINT / _SCALES, codes)[:, None]
        slopes = library.round(integers, out=integers) @ arrays.put(rotation.matrix)
        slopes *= 1 / (_FIXED_POINT * rotation.length * grid.spacing)
        slopes += len(grid.levels) // 2
        packed = library.asarray(library.clip(slopes, 0, len(grid.levels) - 1, out=slopes), dtype=library.uint8)
        for width in (1, 2, 4):
            if width >= self.bits:  # two bytes become one, whose low bits are the first one's
                pairs = packed.view(library.int16)
                packed = library.asarray(pairs | (pairs >> (8 - width)), dtype=library.uint8)
        return arrays.to_bytes(codes), arrays.to_bytes(packed)

    def decode(self, scales: bytes, slopes: bytes, arrays: Arrays = _NUMPY) -> tuple[Array, Array]:
        """Return integers (blocks, 128) and a factor for each block (blocks, 1). Their products are the slopes."""
        levels = arrays.look_up(self._levels_of_byte, arrays.put(np.frombuffer(slopes, np.uint8)))
        units = _DECODED_SCALES * np.float32(_GRIDS[self.bits].unit)
        factors = arrays.look_up(units, arrays.put(np.frombuffer(scales, np.uint8)))
        return levels.reshape(-1, SLOPE_BLOCK), factors[:, None]

    def values(self, sketches: PassSketches, blocks: range, factor: float) -> Floats:
        """Return the slopes of some of a message's blocks, times a factor."""
        packed = sketches.slopes[blocks.start * self.block_bytes : blocks.stop * self.block_bytes]
        levels, factors = self.decode(sketches.scales[blocks.start : blocks.stop], packed)
        levels *= factors * np.float32(factor)
        return np.asarray(levels, np.float32)

    @cached_property
    def _levels_of_byte(self) -> Floats:
        """Return the levels that each value of a byte holds, shape (256, 8 / bits)."""
        indices = (np.arange(256)[:, None] >> np.arange(0, 8, self.bits)) % 2**self.bits
        return np.asarray(np.array(_GRIDS[self.bits].levels)[indices], np.float32)
