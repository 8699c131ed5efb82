"""A shuffle that gives the example at any position by itself, without a table of all examples.

It is a Feistel network, which is a bijection whatever its round function. A result beyond the last example goes through
it again (cycle walking: Black and Rogaway 2002). It takes only integer arithmetic, which is the same in every NumPy.
Ledgers depend on this order, so it must never change.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

ROUNDS = 8

_Words = npt.NDArray[np.uint64]


def shuffled(keys: _Words, count: int, positions: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return the values at some positions of the permutation of `range(count)` that `ROUNDS` random keys choose."""
    half = ((count - 1).bit_length() + 1) // 2
    values: _Words = positions.astype(np.uint64)
    walking: npt.NDArray[np.intp] = np.arange(len(values))
    while len(walking):
        values[walking] = _feistel(keys, half, values[walking])
        walking = walking[values[walking] >= np.uint64(count)]
    return values.astype(np.int64)


def _feistel(keys: _Words, half: int, values: _Words) -> _Words:
    """Permute the integers of `2 * half` bits."""
    bits = np.uint64(half)
    mask = np.uint64((1 << half) - 1)
    left = values >> bits
    right = values & mask
    for key in keys:
        left, right = right, left ^ (_mixed(right ^ key) & mask)
    return left << bits | right


def _mixed(words: _Words) -> _Words:
    """Return SplitMix64's finalizer of each word."""
    words = (words ^ words >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ words >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return words ^ words >> np.uint64(31)
