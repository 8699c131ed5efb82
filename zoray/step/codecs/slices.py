"""A message of AdamW, cut by blocks into one slice for each reducer. A slice has its blocks' scales, then their slopes.

Two figures of the share of signal need the whole message, so they are taken before it is cut: its `Summary`.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from zoray.step.codecs.columns import Columns
from zoray.step.codecs.rounding import Rounding
from zoray.step.records import EncodedGradient, Held, SplitSketches

_SAMPLED_BLOCKS = 128
"""Blocks from which a step with several data sets takes its share of signal, and on which sums are checked."""


class Summary(NamedTuple):
    """What the coordinator gets of a message that is cut: its squared norm, and the bytes of its `sampled` blocks."""

    square: float
    scales: bytes
    slopes: bytes


class Cut(NamedTuple):
    """How messages with `bits` bits a slope are cut. Slice k has the blocks from `borders[k]` to `borders[k + 1]`."""

    bits: int
    borders: tuple[int, ...]

    @property
    def sizes(self) -> tuple[int, int]:
        """Return the bytes of a whole message's scales and slopes."""
        return self.borders[-1], self.borders[-1] * Rounding(self.bits).block_bytes

    def slices(self, sketches: EncodedGradient) -> list[bytes]:
        """Cut a message, which has `sizes`."""
        width = Rounding(self.bits).block_bytes
        slopes = memoryview(sketches.slopes)
        return [sketches.scales[a:b] + slopes[a * width : b * width] for a, b in pairwise(self.borders)]

    def summary(self, step: int, sketches: EncodedGradient) -> Summary:
        sample = sampled(step, sketches)
        return Summary(Columns(self.bits, self.borders[-1]).squared_norm(sketches), sample.scales, sample.slopes)

    def handle(self, step: int, targets: int, summary: Summary, place: object) -> SplitSketches | None:
        """Return what stands for a message whose slices are at some place, or None if its summary is malformed."""
        blocks = len(range(self.borders[-1])[sampled_blocks(step, self.borders[-1])])
        sample = EncodedGradient(targets, summary.scales, summary.slopes)
        if sample.sizes != (blocks, blocks * Rounding(self.bits).block_bytes) or not 0 <= summary.square < math.inf:
            return None
        return SplitSketches(targets, self.sizes, summary.square, sample, Held(self.borders, place))


def sampled(step: int, sketches: EncodedGradient) -> EncodedGradient:
    """Return a message of evenly spaced blocks, which move on with each step."""
    if isinstance(sketches, SplitSketches):
        return sketches.sample
    blocks = sampled_blocks(step, len(sketches.scales))
    rows = np.frombuffer(sketches.slopes, np.uint8).reshape(len(sketches.scales), -1)
    return EncodedGradient(sketches.targets, sketches.scales[blocks], rows[blocks].tobytes())


def covering(borders: Sequence[int], blocks: range) -> range:
    """Return the numbers of the slices that have some of these blocks. A message may be cut for other reducers."""
    return range(bisect_right(borders, blocks.start) - 1, bisect_left(borders, blocks.stop))


def joined(cut: Cut, slices: Sequence[object], blocks: range) -> EncodedGradient | None:
    """Return some blocks of a message, without its targets, from the slices `covering` them. None if malformed."""
    width = Rounding(cut.bits).block_bytes
    numbers = covering(cut.borders, blocks)
    if len(slices) != len(numbers):
        return None
    scales = []
    slopes = []
    for number, data in zip(numbers, slices, strict=True):
        first = cut.borders[number]
        count = cut.borders[number + 1] - first
        if not isinstance(data, bytes) or len(data) != count * (1 + width):
            return None
        start = max(0, blocks.start - first)
        stop = min(count, blocks.stop - first)
        scales.append(data[start:stop])
        slopes.append(memoryview(data)[count + start * width : count + stop * width])
    return EncodedGradient(0, b"".join(scales), b"".join(slopes))


def sampled_blocks(step: int, blocks: int) -> slice:
    """Return which of a message's blocks are in a step's sample."""
    stride = math.ceil(blocks / _SAMPLED_BLOCKS) | 1  # odd, so that it meets all matrices of the layers
    return slice(step % min(stride, blocks), None, stride)
