"""The coordinator's form of `Rounding`: the same bits in less than half the time, with each block in a column.

NumPy is fast along the last axis only. With arrays of shape (128, blocks), that axis is long when a block is scaled or
summed, and a rotation becomes two products with small matrices. The work is cut into chunks that stay in a CPU's cache.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache, partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import SLOPE_BLOCK
from zoray.step.codecs.rounding import (
    DECODED_SCALES,
    FIXED_POINT,
    GRIDS,
    SCALE_BORDERS,
    SCALES,
    Floats,
    Rotation,
    Rounding,
    hadamard,
)
from zoray.step.codecs.signal import ordered_sum
from zoray.step.records import EncodedGradient
from zoray.system.cpus import logical_cpus

Integers = npt.NDArray[np.signedinteger[Any]]
Sums = npt.NDArray[np.int32]
Blocks = slice | npt.NDArray[np.intp]

CHUNK = 784
"""Blocks per chunk. Two float32 arrays fit into 1 MB of cache, and their rows do not compete for the same lines."""

_MOST_THREADS = 8

_GROUP = 16
"""Rows that the first product of a rotation mixes. The second mixes the 8 groups."""

_SAMPLED_BYTES = 1 << 17
"""Bytes of a message from which its norm is taken, with an error below 0.4 %. All directions are equally random."""

TERM_BITS = 21
"""Bits that a level times its weight may have in `add_weighted`, without the sign."""

_PASSES_PER_PRODUCT = 2 ** (24 - TERM_BITS)
"""Number of such terms whose sum is exact in float32."""

_BLOCKS_PER_PRODUCT = 112
"""Blocks whose levels in that many passes stay in the cache."""

_CODES = np.searchsorted(SCALE_BORDERS, (np.arange(1 << 12, dtype=np.uint32) << 20).view(np.float32)).astype(np.uint8)
"""Lowest scale code for the top 12 bits of a float32. They span an eighth of an octave, and so one border at most."""

_NEXT_BORDERS = np.append(SCALE_BORDERS, np.float32(np.inf))


class Encoded(NamedTuple):
    """A chunk of a commit's slopes, and each block's squared norm before the rounding."""

    scales: bytes
    packed: bytes
    squares: Floats


_cpus = cache(logical_cpus)


def cut(count: int, size: int) -> list[slice]:
    """Return consecutive slices of at most `size` elements, which cover `count` elements."""
    return [slice(start, min(start + size, count)) for start in range(0, count, size)]


def in_threads[Item, T](function: Callable[[Item], T], items: Sequence[Item]) -> list[T]:
    """Return a function's value for each item. Items are independent, so the number of threads changes no bit."""
    if len(items) < 2:
        return list(map(function, items))
    count = min(_MOST_THREADS, _cpus())
    # NumPy copies operands whose rows are shorter than its buffer.
    with ThreadPoolExecutor(count, initializer=partial(np.setbufsize, 256)) as threads:
        return list(threads.map(function, items))


def map_chunks[T](function: Callable[[slice], T], blocks: int, together: int = 1) -> list[T]:
    """Return a function's value for each slice of at most `together` chunks, computed in threads."""
    return in_threads(function, cut(blocks, together * CHUNK))


@dataclass(frozen=True)
class Columns:
    """Reads and writes parts of messages with `blocks` blocks of `bits` bits a slope, as arrays of 128 rows."""

    bits: int
    blocks: int

    def levels(self, sketches: EncodedGradient, blocks: Blocks) -> Integers:
        """Return the levels of some of a message's blocks. Times their `units`, they are the slopes."""
        packed = np.ascontiguousarray(self._bytes(sketches)[blocks].T)
        indices = packed[:, None] >> np.arange(0, 8, self.bits, dtype=np.uint8)[:, None]
        indices &= 2**self.bits - 1
        signed: Integers = indices.view(np.int8) if self.bits < 8 else indices.astype(np.int16)
        # Levels are nearly equidistant, so arithmetic is faster than a table.
        lowest, second, *_ = GRIDS[self.bits].levels
        levels = signed * (second - lowest)
        levels += lowest
        for index in self._narrow_gaps:
            levels -= (signed > index).view(np.int8)
        return levels.reshape(SLOPE_BLOCK, -1)

    def units(self, sketches: EncodedGradient) -> Floats:
        """Return the value of a level of 1 in each of a message's blocks."""
        return (DECODED_SCALES * np.float32(GRIDS[self.bits].unit)).take(np.frombuffer(sketches.scales, np.uint8))

    def slopes(self, sketches: EncodedGradient, blocks: Blocks) -> Floats:
        return times(self.levels(sketches, blocks), self.units(sketches)[blocks])

    def squared_norm(self, sketches: EncodedGradient) -> float:
        """Return the squared norm of a message's slopes. In a long one, each block's first slopes give an estimate."""
        packed = self._bytes(sketches)
        sample = packed[:, : math.ceil(_SAMPLED_BYTES / self.blocks)].T
        squares = np.square(self._levels_of_byte).sum(1).take(sample).sum(0)  # integers below 2^24
        of_sample = ordered_sum(np.square(self.units(sketches), dtype=np.float64) * squares)
        return of_sample * packed.size / sample.size

    def add_weighted(self, sums: Sums, messages: Sequence[EncodedGradient], weights: Floats, blocks: Blocks) -> None:
        """Add the levels of some blocks of each message, times integer weights (messages, blocks)."""
        if len(messages) < _PASSES_PER_PRODUCT // 2:
            for sketches, factors in zip(messages, weights, strict=True):
                sums += times(self.levels(sketches, blocks), factors.astype(np.int32))
            return
        # For many messages, a product of a vector and a matrix for each block is faster.
        rows = np.zeros(sums.T.shape, np.int32)
        products = np.empty((len(rows), 1, SLOPE_BLOCK), np.float32)
        for group in cut(len(messages), _PASSES_PER_PRODUCT):
            packed = np.stack([self._bytes(sketches)[blocks] for sketches in messages[group]], axis=1)
            vectors = weights[group].T.copy()[:, None]
            for part in cut(len(rows), _BLOCKS_PER_PRODUCT):
                levels = self._levels_of_byte.take(packed[part], axis=0)
                np.matmul(vectors[part], levels.reshape(*levels.shape[:2], SLOPE_BLOCK), out=products[part])
            rows += products[:, 0].astype(np.int32)
        sums += rows.T

    def encode(self, values: Floats, rotation: Rotation, units: Floats | float = 1.0) -> Encoded:
        """Do what `Rounding.pack` does, for a rotation of one round. It overwrites the values.

        Args:
            units: Factor of each block's values.
        """
        values = np.ascontiguousarray(values)  # `_rotate` writes through reshaped views
        spare = np.square(values)
        squares = column_sums(spare) * units * units
        codes = _scale_codes(squares)
        values *= (FIXED_POINT / SCALES).take(codes) * units
        _rotate(np.rint(values, out=values), rotation, spare)
        indices = self._indices(values, rotation.length).reshape(-1, 8 // self.bits, len(codes))
        packed = indices[:, -1].copy()
        for place in reversed(range(8 // self.bits - 1)):
            packed *= 2**self.bits
            packed += indices[:, place]
        return Encoded(codes.tobytes(), packed.T.tobytes(), squares)

    def _indices(self, slopes: Floats, length: float) -> npt.NDArray[np.uint8]:
        """Return the index of the level for each integer slope of a rotation with this length."""
        if self.bits > 2:
            return _nearest(slopes, self.bits, length)
        lowest, *others = _thresholds(self.bits, length)
        indices = (slopes >= lowest).view(np.uint8)
        for threshold in others:
            indices += (slopes >= threshold).view(np.uint8)
        return indices

    @cached_property
    def _narrow_gaps(self) -> list[int]:
        """Return the index of a level once for each 1 by which the next is closer than the lowest two are."""
        gaps = [upper - lower for lower, upper in pairwise(GRIDS[self.bits].levels)]
        return [index for index, gap in enumerate(gaps) for _ in range(gaps[0] - gap)]

    @cached_property
    def _levels_of_byte(self) -> Floats:
        return Rounding(self.bits).levels_of_byte

    def _bytes(self, sketches: EncodedGradient) -> npt.NDArray[np.uint8]:
        """Return a message's packed slopes, with a row for each block."""
        return np.frombuffer(sketches.slopes, np.uint8).reshape(self.blocks, -1)


def times[Number: (np.float32, np.int32)](integers: Integers, factors: npt.NDArray[Number]) -> npt.NDArray[Number]:
    """Return columns times a factor for each, in the type of the factors."""
    values = integers.astype(factors.dtype)
    values *= factors
    return values


def column_sums(values: Floats) -> Floats:
    """Return the sum of each column, in the order of `exact.row_sums`. It overwrites the values."""
    while half := len(values) // 2:
        values = np.add(values[:half], values[half:], out=values[:half])
    return values.reshape(-1).copy()


def _scale_codes(squares: Floats) -> npt.NDArray[np.uint8]:
    """Return the number of `SCALE_BORDERS` below each value. A binary search is slower."""
    codes = _CODES.take(squares.view(np.uint32) >> 20)
    codes += squares > _NEXT_BORDERS.take(codes)
    return codes


def _nearest(slopes: Floats, bits: int, length: float) -> npt.NDArray[np.uint8]:
    slopes *= 1 / (FIXED_POINT * length * GRIDS[bits].spacing)
    slopes += 2 ** (bits - 1)
    return slopes.clip(0, 2**bits - 1, out=slopes).astype(np.uint8)


@lru_cache
def _thresholds(bits: int, length: float) -> list[int]:
    """Return the integer slopes from which `_nearest` gives the next level. A few comparisons are faster than it."""
    limit = round(2**bits * FIXED_POINT * length)
    indices = _nearest(np.arange(-limit, limit, dtype=np.float32), bits, length)
    return [int(np.searchsorted(indices, index)) - limit for index in range(1, 2**bits)]


def _rotate(integers: Floats, rotation: Rotation, spare: Floats) -> None:
    """Overwrite columns of integers with their slopes along one round: signs, then a Walsh-Hadamard transform."""
    groups = SLOPE_BLOCK // _GROUP
    signs = rotation.matrix[:, 0].reshape(groups, 1, _GROUP)
    grouped = (groups, _GROUP, -1)
    np.matmul(hadamard()[:_GROUP, :_GROUP] * signs, integers.reshape(grouped), out=spare.reshape(grouped))
    np.matmul(hadamard()[:groups, :groups], spare.reshape(groups, -1), out=integers.reshape(groups, -1))
