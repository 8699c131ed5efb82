"""Poisson samples and discrete Gaussian noise, from a secret key through SHAKE-256."""

from __future__ import annotations

import hashlib
import math
from itertools import count

import numpy as np
import numpy.typing as npt

Integers = npt.NDArray[np.int64]

_BINS = 24
"""Number of bins in which a proposal may lie. Each is about a standard deviation wide."""

_PROPOSALS = 1 << 16


class Secret:
    """A key of 256 bits. Each purpose derives a key of its own, and uses it once."""

    def __init__(self, key: bytes) -> None:
        self._key = key

    def derive(self, *labels: object) -> Secret:
        """Return a key that is independent of this one, and of those with other labels."""
        return Secret(self._derived(*labels))

    def name(self) -> str:
        """Return a name for the key that may be published."""
        return self._derived("name").hex()

    def poisson(self, rows: int, rate: float) -> Integers:
        """Return the indices of a sample that has each row independently, with a probability of at most `rate`."""
        return np.flatnonzero(_words(self._key, rows) >> np.uint64(1) < np.uint64(int(rate * 2**63)))

    def gaussian(self, size: int, deviation: float) -> Integers:
        """Return integers x with probabilities in proportion to exp(-x^2 / (2 deviation^2)).

        Proposals are exact. Only the chance of accepting one is a float, so no integer is left out, as it would be by
        rounding normal floats (Mironov 2012).
        """
        parts = []
        missing = size
        for attempt in count():
            if missing <= 0:
                break
            parts.append(_accepted(self._derived(attempt), min(_PROPOSALS, 2 * missing + 16), deviation))
            missing -= len(parts[-1])
        return np.concatenate(parts)[:size]

    def _derived(self, *labels: object) -> bytes:
        return hashlib.shake_256(self._key + repr(labels).encode()).digest(32)


def _accepted(key: bytes, proposals: int, deviation: float) -> Integers:
    """Propose bin k with probability 2^-(k + 1), a place in it, and a sign. Return what is not rejected."""
    width = 1 << max(0, round(math.log2(deviation)))
    words, chances = _words(key, 2 * proposals).reshape(2, -1)
    bits = words.view(np.int64)
    bins = _BINS - np.frexp(bits & (2**_BINS - 1))[1].astype(np.int64)  # its leading zeros
    sizes = bins * width + (bits >> _BINS & (width - 1))
    largest = max(2**k * math.exp(-0.5 * (k * width / deviation) ** 2) for k in range(_BINS))
    accepted = chances < np.ldexp(np.exp(-0.5 * np.square(sizes / deviation)), bins + 64) / largest
    accepted &= (bins < _BINS) & ((sizes > 0) | (bits >= 0))  # 0 has two signs, and must not come twice as often
    return np.asarray(np.where(bits < 0, -sizes, sizes)[accepted])


def _words(key: bytes, size: int) -> npt.NDArray[np.uint64]:
    return np.frombuffer(hashlib.shake_256(key).digest(8 * size), "<u8")
