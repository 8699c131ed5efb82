"""The format of AdamW's messages and commits: a few bits a weight, as slopes along seeded orthogonal directions.

The gradient is cut into blocks of 128 numbers, and each block is multiplied by a seeded orthogonal matrix. The results,
its slopes, are close to normally distributed whatever the gradient was. So one fixed set of levels suits all blocks,
and one constant removes the bias of the rounding (DRIVE and EDEN, Vargaftik et al. 2021 and 2022).

All results have the same bits on any machine. Matrices are multiplied only where they hold integers and every partial
sum is exact, and every other operation is one IEEE 754 rounding. Replicas compute this in torch. The coordinator has no
torch, and uses `columns`.
"""

from __future__ import annotations

import hashlib
import math
import struct
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache, reduce
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import SLOPE_BLOCK
from zoray.spsa.update.exact import row_sums

if TYPE_CHECKING:
    import torch

Floats = npt.NDArray[np.float32]

_QUARTER_OCTAVES = (1.0, 1.1892071, 1.4142135, 1.6817929)
SCALES = np.array([math.ldexp(_QUARTER_OCTAVES[code % 4], code // 4 - 20) for code in range(256)], np.float32)
"""RMS that each value of a block's scale byte stands for: 2^-20 to 2^44."""

SCALE_BORDERS = SLOPE_BLOCK * SCALES[:-1] * SCALES[1:]
"""Sums of squares at which a block gets the next scale."""

DECODED_SCALES = np.concatenate([np.zeros(1, np.float32), SCALES[1:]])
"""Scales as they are decoded. The lowest is 0, so that a weight without a gradient gets no rounding noise."""

LARGEST = 2.0**43
"""Largest value that a pass may round."""

FIXED_POINT = 1024
"""RMS of the integers to which a block is rounded. Its product with a rotation then stays below 2^24."""


class Grid(NamedTuple):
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


GRIDS = {
    1: Grid(1.0, (-1, 1), 1.2533, 0.571),
    2: Grid(0.9816, (-10, -3, 3, 10), 0.17113, 0.133),
    4: Grid(0.3352, tuple(range(-15, 16, 2)), 0.16956, 0.0117),
    8: Grid(0.0308, tuple(range(-255, 256, 2)), 0.015401, 0.0001),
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
    first, second, third = (Rotation(column * hadamard(), math.sqrt(SLOPE_BLOCK)) for column in signs)
    return first.then(second), third


@lru_cache
def hadamard() -> Floats:
    """Return the Walsh-Hadamard matrix of a block. Its top left corners are those of smaller powers of two."""
    pair: Any = np.array([[1, 1], [1, -1]], np.float32)
    return np.asarray(reduce(np.kron, [pair] * (SLOPE_BLOCK.bit_length() - 1)), np.float32)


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

    def pack(self, blocks: torch.Tensor, matrix: torch.Tensor, length: float) -> torch.Tensor:
        """Return the bytes of float32 values (blocks, 128) on their device, for `split`.

        Args:
            matrix, length: Those of a `Rotation`, with the matrix on that device.
        """
        import torch

        grid = GRIDS[self.bits]
        squares = row_sums(blocks * blocks).reshape(-1)
        codes = torch.searchsorted(_table("borders", self.bits, blocks.device), squares).to(torch.uint8)
        integers = blocks * self._look_up("to_integers", codes)[:, None]
        slopes = integers.round_() @ matrix
        slopes *= 1 / (FIXED_POINT * length * grid.spacing)
        slopes += len(grid.levels) // 2
        packed = slopes.clamp_(0, len(grid.levels) - 1).to(torch.uint8)
        for width in (1, 2, 4):
            if width >= self.bits:  # two bytes become one, whose low bits are the first one's
                pairs = packed.view(torch.int16)
                packed = (pairs | (pairs >> (8 - width))).to(torch.uint8)
        return torch.cat([codes, packed.view(-1)])

    def split(self, packed: torch.Tensor) -> tuple[bytes, bytes]:
        """Return the scales and the slopes in the result of `pack`, which must be on the CPU."""
        blocks = len(packed) // (1 + self.block_bytes)
        return packed[:blocks].numpy().tobytes(), packed[blocks:].numpy().tobytes()

    def unpack(self, scales: bytes, slopes: bytes, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
        """Return integers (blocks, 128) and a factor for each block (blocks, 1). Their products are the slopes."""
        import torch

        packed, codes = (torch.frombuffer(bytearray(part), dtype=torch.uint8).to(device) for part in (slopes, scales))
        factors = self._look_up("units", codes)
        return self._look_up("levels", packed).reshape(-1, SLOPE_BLOCK), factors[:, None]

    @cached_property
    def levels_of_byte(self) -> Floats:
        """Return the levels that each value of a byte holds, shape (256, 8 / bits)."""
        indices = (np.arange(256)[:, None] >> np.arange(0, 8, self.bits)) % 2**self.bits
        return np.asarray(np.array(GRIDS[self.bits].levels)[indices], np.float32)

    def _look_up(self, name: str, indices: torch.Tensor) -> torch.Tensor:
        """Return the rows of a `_table` at flat uint8 indices."""
        import torch

        table = _table(name, self.bits, indices.device)
        if indices.is_cpu:  # NumPy is several times faster for rows this short
            return torch.from_numpy(table.numpy().take(indices.numpy(), axis=0))
        return table.index_select(0, indices.int())


@cache
def _table(name: str, bits: int, device: torch.device) -> torch.Tensor:
    """Return a table on a device, where it stays for good: CUDA graphs read it there."""
    import torch

    tables = {
        "borders": SCALE_BORDERS,
        "to_integers": FIXED_POINT / SCALES,
        "units": DECODED_SCALES * np.float32(GRIDS[bits].unit),
        "levels": Rounding(bits).levels_of_byte,
    }
    return torch.from_numpy(tables[name]).to(device)
