"""AdamW's rounding in NumPy, with a block in each row. It is the oracle for the rounding in torch."""

from __future__ import annotations

from typing import Any

import numpy as np

from zoray.ledger.commits import SLOPE_BLOCK
from zoray.spsa.update.exact import row_sums
from zoray.step.codecs.rounding import (
    DECODED_SCALES,
    FIXED_POINT,
    GRIDS,
    SCALE_BORDERS,
    SCALES,
    Floats,
    Rotation,
    Rounding,
)
from zoray.step.records import EncodedGradient


class NumpyRounding(Rounding):
    """Gives the bits of `Rounding.pack` and `Rounding.unpack`, without torch."""

    def encode(self, blocks: Floats, rotation: Rotation) -> tuple[bytes, bytes]:
        """Return the scales and the packed slopes of finite float32 values (blocks, 128)."""
        grid = GRIDS[self.bits]
        codes = np.searchsorted(SCALE_BORDERS, row_sums(blocks * blocks).reshape(-1)).astype(np.uint8)
        integers: Any = blocks * (FIXED_POINT / SCALES).take(codes)[:, None]
        slopes = np.round(integers, out=integers) @ rotation.matrix
        slopes *= 1 / (FIXED_POINT * rotation.length * grid.spacing)
        slopes += len(grid.levels) // 2
        packed = np.clip(slopes, 0, len(grid.levels) - 1, out=slopes).astype(np.uint8)
        for width in (1, 2, 4):
            if width >= self.bits:  # two bytes become one, whose low bits are the first one's
                pairs = packed.view(np.int16)
                packed = (pairs | (pairs >> (8 - width))).astype(np.uint8)
        return codes.tobytes(), packed.tobytes()

    def decode(self, scales: bytes, slopes: bytes) -> tuple[Any, Any]:
        """Return integers (blocks, 128) and a factor for each block (blocks, 1). Their products are the slopes."""
        levels = self.levels_of_byte.take(np.frombuffer(slopes, np.uint8), axis=0)
        factors = (DECODED_SCALES * np.float32(GRIDS[self.bits].unit)).take(np.frombuffer(scales, np.uint8))
        return levels.reshape(-1, SLOPE_BLOCK), factors[:, None]

    def values(self, sketches: EncodedGradient, blocks: range, factor: float) -> Floats:
        """Return the slopes of some of a message's blocks, times a factor."""
        packed = sketches.slopes[blocks.start * self.block_bytes : blocks.stop * self.block_bytes]
        levels, factors = self.decode(sketches.scales[blocks.start : blocks.stop], packed)
        levels *= factors * np.float32(factor)
        return np.asarray(levels, np.float32)
