"""The arithmetic on a step's messages of AdamW, as jobs that each reducer runs on its own blocks of all messages.

Blocks are independent. So the joined values have the same bits for any number of reducers, and one is the usual case.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from operator import iadd
from typing import NamedTuple, Protocol

import numpy as np

from zoray.ledger.commits import SLOPE_BLOCK
from zoray.step.codecs import base
from zoray.step.codecs.columns import Columns, Encoded, column_sums, map_chunks, times
from zoray.step.codecs.rounding import Floats, Rotation, Rounding, rotations
from zoray.step.codecs.running_sum import RunningSum, Term
from zoray.step.records import EncodedGradient

FEW_PASSES = 4
"""Most passes that are added after the last has arrived. Their float32 factors depend on the targets of all."""

_CHUNKS_TOGETHER = 7
"""Chunks that the plain mean of few passes takes at once. With fewer, its threads mostly wait for the GIL."""


class Job[ValueT](Protocol):
    """What a reducer does with its blocks of some messages."""

    def run(self, running: RunningSum, messages: Sequence[EncodedGradient]) -> ValueT:
        """Return the value for these blocks. `running` is the reducer's own, and has their format."""

    def is_value(self, value: object, columns: Columns) -> bool:
        """Return whether a reply has the form of what `run` returns for blocks of this format."""


class Reducers(Protocol):
    """Those that share the blocks of a run's messages. One thread at a time may use them."""

    def run[Value](self, job: Job[Value], messages: Sequence[EncodedGradient]) -> list[Value]:
        """Return each reducer's value, in the order of their blocks.

        Raises:
            PassesLost: The bytes of some messages cannot be had, or are malformed.
        """


class OneReducer:
    """The `Reducers` of a run without a cluster: this process has all blocks."""

    def __init__(self, columns: Columns) -> None:
        self._running = RunningSum(columns)

    def run[Value](self, job: Job[Value], messages: Sequence[EncodedGradient]) -> list[Value]:
        return [job.run(self._running, messages)]


@dataclass(frozen=True)
class Add:
    """Adds the passes that are in, with these weighted targets, while others are `awaited`. It changes no `Mean`."""

    targets: Sequence[int]
    awaited: int

    def run(self, running: RunningSum, messages: Sequence[EncodedGradient]) -> None:
        running.add(list(map(Term, messages, self.targets)))

    def is_value(self, value: object, columns: Columns) -> bool:
        return value is None


class MeanBlocks(NamedTuple):
    """A reducer's blocks of a commit.

    Attributes:
        squares: Squared norm of each block of the plain mean, before the rounding.
        distances: Squared distance of each pass from a robust mean, shape (chunks, passes). Empty for a plain mean.
    """

    scales: bytes
    packed: bytes
    squares: Floats
    distances: Floats


@dataclass(frozen=True)
class Mean:
    """Takes `scale` times the mean of passes with these weighted targets, projects it anew, and rounds it."""

    targets: Sequence[int]
    scale: float
    aggregation: base.Aggregation
    seed: int
    step: int

    @property
    def is_robust(self) -> bool:
        return base.is_robust_mean(self.aggregation, len(self.targets))

    def run(self, running: RunningSum, messages: Sequence[EncodedGradient]) -> MeanBlocks:
        _, rotation = rotations(self.seed, self.step)
        distances: Sequence[Floats] = ()
        if self.aggregation == "mean" and len(messages) > FEW_PASSES:
            chunks = running.mean(list(map(Term, messages, self.targets)), self.scale, rotation)
        else:
            chunks, distances = self._in_order(running.columns, messages, rotation)
        scales, packed, squares = zip(*chunks, strict=True)
        return MeanBlocks(b"".join(scales), b"".join(packed), np.concatenate(squares), np.array(distances, np.float32))

    def is_value(self, value: object, columns: Columns) -> bool:
        if not isinstance(value, MeanBlocks):
            return False
        sizes = (len(value.scales), len(value.packed) / Rounding(columns.bits).block_bytes, len(value.squares))
        has_distances = value.distances.shape[1:] == (len(self.targets),)
        return set(sizes) == {columns.blocks} and (has_distances or not self.is_robust)

    def _in_order(
        self, columns: Columns, messages: Sequence[EncodedGradient], rotation: Rotation
    ) -> tuple[list[Encoded], list[Floats]]:
        """Return the chunks of a mean in float32, and for each chunk the passes' distances from a robust mean."""
        scale = self.scale
        whole = sum(self.targets)
        units = [columns.units(sketches) for sketches in messages]
        factors = [unit * np.float32(scale * count / whole) for unit, count in zip(units, self.targets, strict=True)]

        def combine(chunk: slice) -> tuple[Encoded, Floats]:
            levels = [columns.levels(sketches, chunk) for sketches in messages]
            terms = (times(integers, factor[chunk]) for integers, factor in zip(levels, factors, strict=True))
            plain = reduce(iadd, terms) if messages else np.zeros((SLOPE_BLOCK, chunk.stop - chunk.start), np.float32)
            if not self.is_robust:
                return columns.encode(plain, rotation), np.zeros(0, np.float32)
            pairs = zip(levels, units, strict=True)
            values = np.stack([times(integers, unit[chunk] * np.float32(scale)) for integers, unit in pairs])
            center = base.robust_mean(values, self.aggregation)
            distances = np.square(values - center).sum((1, 2))
            of_plain = column_sums(np.square(plain))  # the noise scale is that of the plain mean
            return columns.encode(center, rotation)._replace(squares=of_plain), distances

        together = 1 if self.is_robust else _CHUNKS_TOGETHER  # distances are sums over a chunk
        chunks, distances = zip(*map_chunks(combine, columns.blocks, together), strict=True)
        return list(chunks), list(distances)


@dataclass(frozen=True)
class Compare:
    """Returns the squared norms of two messages, and that of their difference."""

    def run(self, running: RunningSum, messages: Sequence[EncodedGradient]) -> list[float]:
        columns = running.columns
        units = [columns.units(sketches) for sketches in messages]

        def squares(chunk: slice) -> list[float]:
            pairs = zip(messages, units, strict=True)
            one, other = (times(columns.levels(sketches, chunk), unit[chunk]) for sketches, unit in pairs)
            return [column_sums(np.square(values)).sum(dtype=np.float64) for values in (one, other, one - other)]

        return [float(square) for square in np.sum(map_chunks(squares, columns.blocks), axis=0)]

    def is_value(self, value: object, columns: Columns) -> bool:
        return isinstance(value, list) and len(value) == 3 and all(isinstance(square, float) for square in value)
