"""A training curve of bounded size, for the live view of a run of any length."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import zip_longest
from typing import NamedTuple

Points = tuple[tuple[float, float], ...]


class _Sums(NamedTuple):
    """The sums over `size` pairs of a step and a value."""

    steps: int = 0
    values: float = 0.0
    size: int = 0

    def plus(self, other: _Sums) -> _Sums:
        return _Sums(self.steps + other.steps, self.values + other.values, self.size + other.size)


class Curve:
    """Means of a noisy quantity over groups of `width` steps; the width doubles when there are too many groups.

    Args:
        limit: Largest number of points, which must be even.
    """

    def __init__(self, limit: int = 128) -> None:
        self.limit = limit
        self.width = 1
        self._groups: list[_Sums] = []

    @classmethod
    def of(cls, values: Iterable[tuple[int, float]], limit: int = 128) -> Curve:
        """Return the curve of (step, value) pairs."""
        curve = cls(limit)
        for step, value in values:
            curve.add(step, value)
        return curve

    @property
    def points(self) -> Points:
        """Return the (mean step, mean value) of each group that has a finite value."""
        return tuple((group.steps / group.size, group.values / group.size) for group in self._groups if group.size)

    def add(self, step: int, value: float) -> None:
        """Add the value of a step; values that are not finite are ignored."""
        while step // self.width >= self.limit:
            pairs = zip_longest(self._groups[::2], self._groups[1::2], fillvalue=_Sums())
            self._groups = [left.plus(right) for left, right in pairs]
            self.width *= 2
        index = step // self.width
        self._groups += [_Sums()] * (index + 1 - len(self._groups))
        if math.isfinite(value):
            self._groups[index] = self._groups[index].plus(_Sums(step, value, 1))
