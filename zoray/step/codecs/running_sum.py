"""The sum of a step's rounded slopes, to which passes are added in any order.

A slope is an integer level times its block's unit, and a pass counts by its targets. For each block, these weights of
the passes are rounded to multiples of one power of two, so that the sum is one of int32 values, and exact. That power
follows from the largest weight. It moves in large steps, and then the block is added up again from the messages. So the
sum depends on its passes alone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import SLOPE_BLOCK
from zoray.step.codecs.columns import TERM_BITS, Blocks, Columns, Encoded, Sums, in_threads, map_chunks
from zoray.step.codecs.rounding import GRIDS, Floats, Rotation
from zoray.step.records import EncodedGradient

_WEIGHT_BITS = 11
"""A block's largest weight is at least 2^11 times its power of two, if the integers have room for that."""


class Term(NamedTuple):
    """A pass's message, or some blocks of it, and the number of targets that it counts for."""

    sketches: EncodedGradient
    targets: int


class _Added(NamedTuple):
    """A pass, with its weight in each block."""

    term: Term
    weights: Floats


class RunningSum:
    """Keeps the sum of the passes that it was given last, so that the next call adds only the new ones.

    One thread at a time may use it. It takes 4 bytes for each slope.
    """

    def __init__(self, columns: Columns) -> None:
        self.columns = columns
        self._sums: dict[int, Sums] = {}  # by the first block of the chunk
        self._terms: list[_Added] = []
        self._largest = np.zeros(columns.blocks, np.float32)
        self._powers = np.ones(columns.blocks, np.float32)
        self._is_valid = False

    def add(self, passes: Sequence[Term]) -> None:
        """Make this the sum of these passes. If one that it has is not among them, it begins again."""
        self._update(passes, lambda chunk, sums: None)

    def mean(self, passes: Sequence[Term], scale: float, rotation: Rotation) -> list[Encoded]:
        """Return the chunks of `scale` times the mean over the passes' targets, and forget the passes."""
        factor = np.float32(scale / sum(term.targets for term in passes))

        def encode(chunk: slice, sums: Sums) -> Encoded:
            return self.columns.encode(sums.astype(np.float32), rotation, self._powers[chunk] * factor)

        chunks = self._update(passes, encode)
        self._terms = []
        self._is_valid = False
        return chunks

    def _update[T](self, passes: Sequence[Term], read: Callable[[slice, Sums], T]) -> list[T]:
        """Add the new passes, and return what a function makes of each chunk's sums while they are in the cache."""
        old = [added.term for added in self._terms]
        goes_on = self._is_valid and not _without(old, passes)
        self._is_valid = False  # an error may leave some chunks behind
        if not goes_on:
            old = []
            self._begin()
        new = in_threads(self._weighed, _without(passes, old))
        self._make_room(new)

        def update(chunk: slice) -> T:
            sums = self._sums[chunk.start]
            if new:
                self._add_terms(sums, new, chunk)
            return read(chunk, sums)

        values = map_chunks(update, self.columns.blocks)
        self._terms += new
        self._is_valid = True
        return values

    def _begin(self) -> None:
        """Become the sum of no pass. The memory is kept, because new pages cost more than adding a pass."""

        def clear(chunk: slice) -> None:
            if chunk.start not in self._sums:
                self._sums[chunk.start] = np.empty((SLOPE_BLOCK, chunk.stop - chunk.start), np.int32)
            self._sums[chunk.start].fill(0)

        map_chunks(clear, self.columns.blocks)
        self._terms = []
        self._largest.fill(0)

    def _weighed(self, term: Term) -> _Added:
        return _Added(term, self.columns.units(term.sketches) * np.float32(float(term.targets)))

    def _make_room(self, new: Sequence[_Added]) -> None:
        """Choose each block's power of two for the old and new passes. Where it changes, add the old ones again."""
        is_in_use = self._largest > 0
        for added in new:
            np.maximum(self._largest, added.weights, out=self._largest)
        term_bits = min(TERM_BITS, 31 - (len(self._terms) + len(new)).bit_length())
        room = term_bits - GRIDS[self.columns.bits].levels[-1].bit_length()
        step = max(1, room - _WEIGHT_BITS)
        _, exponents = np.frexp(self._largest)
        powers = np.ldexp(np.float32(1), -(-exponents // step) * step - room)
        stale = np.flatnonzero(is_in_use & (powers != self._powers))
        self._powers = powers
        if len(stale):
            self._add_again(stale)

    def _add_again(self, stale: npt.NDArray[np.intp]) -> None:
        def add(part: slice) -> Sums:
            sums = np.zeros((SLOPE_BLOCK, part.stop - part.start), np.int32)
            self._add_terms(sums, self._terms, stale[part])
            return sums

        again = np.concatenate(map_chunks(add, len(stale)), axis=1)
        for start, sums in self._sums.items():
            first, stop = stale.searchsorted((start, start + sums.shape[1]))
            if first < stop:
                sums[:, stale[first:stop] - start] = again[:, first:stop]

    def _add_terms(self, sums: Sums, terms: Sequence[_Added], blocks: Blocks) -> None:
        multiples = np.rint(np.array([added.weights[blocks] for added in terms]) / self._powers[blocks])
        self.columns.add_weighted(sums, [added.term.sketches for added in terms], multiples, blocks)


def _key(term: Term) -> tuple[int, int]:
    """Return what tells passes apart. Messages are large, so they are compared by identity."""
    return id(term.sketches), term.targets


def _without(passes: Sequence[Term], others: Sequence[Term]) -> list[Term]:
    """Return the passes that are not among the others. One that occurs twice counts twice."""
    left = Counter(map(_key, others))
    kept = []
    for term in passes:
        left[_key(term)] -= 1
        if left[_key(term)] < 0:
            kept.append(term)
    return kept
