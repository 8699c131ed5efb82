"""Random directions, made from their address wherever they are needed: never sent or stored.

The address is (run seed, step, index). The bits are the raw stream of NumPy's Philox 4x64 counter
generator (Salmon et al. 2011), which NumPy guarantees not to change. The run seed is the key and
the address is the counter, so no two directions of a run share a block of bits.

The direction of a matrix is z = a b^T with random signs a and b, and that of a vector is random
signs. Both have E[z z^T] = I (Spall 1992; Sarkar et al. 2025, EGGROLL).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from zoray.directions.layout import BLOCK_BYTES, Layout

Bytes = npt.NDArray[np.uint8]
Address = tuple[int, int]
"""(step, index) of a direction."""

_KEY = 0x5A6F_7261_7901
"""Second half of the generator's key: keeps directions apart from other uses of the run seed."""


def direction_bytes(run_seed: int, step: int, index: int, start: int, stop: int) -> Bytes:
    """Bytes [start, stop) of a direction, both multiples of `BLOCK_BYTES`; 0 <= run_seed < 2^64."""
    counter = np.array([start // BLOCK_BYTES, 0, index, step], dtype=np.uint64)
    key = np.array([run_seed, _KEY], dtype=np.uint64)
    words = np.random.Philox(counter=counter, key=key).random_raw((stop - start) // 8)
    return words.astype("<u8", copy=False).view(np.uint8)


def unpack_signs(packed: Bytes, count: int) -> npt.NDArray[np.int8]:
    """The first `count` signs of each row of packed bytes: bit 0 is +1, bit 1 is -1."""
    bits = np.unpackbits(packed, axis=-1, count=count, bitorder="little").view(np.int8)
    signs: npt.NDArray[np.int8] = 1 - 2 * bits
    return signs


class Directions:
    """The directions of one run.

    Args:
        layout: the trained parameters.
        run_seed: 0 <= run_seed < 2^64.
    """

    def __init__(self, layout: Layout, run_seed: int) -> None:
        self.layout = layout
        self.run_seed = run_seed

    def read(self, addresses: Sequence[Address], start: int, stop: int) -> Bytes:
        """Bytes [start, stop) of several directions, shape (len(addresses), stop - start)."""
        rows = [direction_bytes(self.run_seed, step, index, start, stop) for step, index in addresses]
        return np.stack(rows) if rows else np.zeros((0, stop - start), np.uint8)
