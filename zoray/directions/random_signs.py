"""Random directions, made from their address wherever they are needed: never sent or stored.

The address is (run seed, step, index). The bits are the raw stream of NumPy's Philox 4x64 counter
generator (Salmon et al. 2011), which NumPy guarantees not to change. The run seed is the key and
the address is the counter, so no two directions of a run share a block of bits.

The direction of a matrix is z = a b^T with random signs a and b, and that of a vector is random
signs. Both have E[z z^T] = I (Spall 1992; Sarkar et al. 2025, EGGROLL).

A backward pass measures the slopes of all a_i b_j^T of a few vectors a_i and b_j, the bases. Their address is (run
seed, step, parameter). It sets the second word of the counter, which is 0 for all other directions.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from zoray.directions.layout import BLOCK_BYTES, Layout, ParamSpec

Bytes = npt.NDArray[np.uint8]
Signs = npt.NDArray[np.int8]
Bases = tuple[Signs | None, Signs | None]
PackedBases = tuple[Bytes, Bytes]
Address = tuple[int, int]
"""(step, index) of a direction."""

_KEY = 0x5A6F_7261_7901
"""Second half of the generator's key: keeps directions apart from other uses of the run seed."""


def direction_bytes(run_seed: int, step: int, index: int, start: int, stop: int) -> Bytes:
    """Return bytes [start, stop) of a direction, both multiples of `BLOCK_BYTES`; 0 <= run_seed < 2^64."""
    return _random_bytes(run_seed, (start // BLOCK_BYTES, 0, index, step), (stop - start) // 8)


def _random_bytes(run_seed: int, counter: tuple[int, int, int, int], count: int) -> Bytes:
    """Return the bytes of `count` 64-bit words."""
    key = np.array([run_seed, _KEY], dtype=np.uint64)
    words = np.random.Philox(counter=np.array(counter, dtype=np.uint64), key=key).random_raw(count)
    return words.astype("<u8", copy=False).view(np.uint8)


def unpack_signs(packed: Bytes, count: int) -> npt.NDArray[np.int8]:
    """Return the first `count` signs of each row of packed bytes: bit 0 is +1, bit 1 is -1."""
    bits = np.unpackbits(packed, axis=-1, count=count, bitorder="little").view(np.int8)
    signs: npt.NDArray[np.int8] = 1 - 2 * bits
    return signs


def vector_bytes(rank: int, length: int) -> int:
    """Return the bytes of each vector of a basis: whole 64-bit words.

    A basis of full rank is the identity, and has none.
    """
    return 0 if rank == length else 8 * -(-length // 64)


class Directions:
    """The directions of one run.

    Args:
        layout: describes the trained parameters.
        run_seed: seeds the directions, with 0 <= run_seed < 2^64.
    """

    def __init__(self, layout: Layout, run_seed: int) -> None:
        self.layout = layout
        self.run_seed = run_seed
        self._newest_bases: dict[tuple[str, tuple[int, int]], tuple[int, PackedBases]] = {}

    def read(self, addresses: Sequence[Address], start: int, stop: int) -> Bytes:
        """Return bytes [start, stop) of several directions, shape (len(addresses), stop - start)."""
        rows = [direction_bytes(self.run_seed, step, index, start, stop) for step, index in addresses]
        return np.stack(rows) if rows else np.zeros((0, stop - start), np.uint8)

    def bases(self, step: int, spec: ParamSpec, ranks: tuple[int, int]) -> Bases:
        """Return A^T (ranks[0], rows) and B^T (ranks[1], cols) of a parameter in a step.

        None stands for the identity.
        """
        left, right = self.packed_bases(step, spec, ranks)
        return (
            unpack_signs(left, spec.rows) if left.size else None,
            unpack_signs(right, spec.cols) if right.size else None,
        )

    def packed_bases(self, step: int, spec: ParamSpec, ranks: tuple[int, int]) -> PackedBases:
        """Return the bits of `bases`, shape (rank, `vector_bytes`) each. They must not be written to.

        The newest bases of each parameter are kept, because all passes of a step and its update need them.
        """

        def basis(side: int, length: int) -> Bytes:
            rank = ranks[side]
            size = vector_bytes(rank, length)
            return _random_bytes(self.run_seed, (0, 1 + spec.offset, side, step), rank * size // 8).reshape(rank, size)

        newest = self._newest_bases.get((spec.name, ranks))
        if newest is None or newest[0] != step:
            newest = step, (basis(0, spec.rows), basis(1, spec.cols))
            self._newest_bases[spec.name, ranks] = newest
        return newest[1]
