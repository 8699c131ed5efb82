"""Hashes of rows, to tell whether two files, sites or splits have the same ones. They are as secret as the rows."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable

import numpy as np

HASH_BYTES = 8


class RowHashes:
    """The rows of some data, in no order. Each is a hash of `HASH_BYTES` bytes."""

    def __init__(self, hashes: bytes | bytearray) -> None:
        self.values = np.sort(np.frombuffer(hashes, "<u8"))

    @classmethod
    def joined(cls, parts: Iterable[RowHashes]) -> RowHashes:
        return cls(b"".join(map(bytes, parts)))

    def __len__(self) -> int:
        return len(self.values)

    def __bytes__(self) -> bytes:
        return self.values.tobytes()

    @property
    def digest(self) -> str:
        """Return the SHA-256 (hex) of all rows."""
        return hashlib.sha256(bytes(self)).hexdigest()

    @property
    def repeated(self) -> int:
        """Return the number of rows that are equal to another one."""
        counts = np.unique(self.values, return_counts=True)[1]
        return int(counts[counts > 1].sum())

    def found_in(self, other: RowHashes) -> int:
        """Return how many of these rows the other data have too."""
        return int(np.isin(self.values, other.values).sum())

    def overlaps(self, other: RowHashes) -> bool:
        """Return whether the two have more rows in common than chance explains.

        Different people do write equal rows, such as "no findings". A new row equals one of some data about as often
        as one of their own rows equals another (Good and Turing's estimate).
        """
        smaller, larger = sorted((self, other), key=len)
        if not len(smaller):
            return False
        expected = len(smaller) * larger.repeated / len(larger)
        allowed = expected + 3 * math.sqrt(expected) + min(len(smaller) / 2, 2 + len(smaller) / 100)
        return smaller.found_in(larger) > allowed or self.digest == other.digest
