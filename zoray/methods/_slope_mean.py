"""Combines the rounded slopes of a step's passes into those of its commit, with the same bits on any machine."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from zoray.ledger.commits import SLOPE_BLOCK, RoundedSlopes
from zoray.methods._slope_codec import Codec, Floats, Rotation
from zoray.methods.aggregation import Aggregation, _count_outliers, _is_robust, _robust_mean
from zoray.methods.passes import PassSketches

_CHUNK = 512
"""So many blocks are combined at a time. They stay in a CPU's cache, and memory does not grow with the adapter."""


def mean_slopes(
    passes: Sequence[PassSketches], blocks: int, codec: Codec, rotation: Rotation, how: Aggregation
) -> tuple[RoundedSlopes, int]:
    """Return the mean over all targets or a robust mean of the passes, rotated and rounded, and the outliers' number.

    All passes of a step have the same directions, so their slopes are combined as they are.
    """
    targets = sum(sketches.targets for sketches in passes)
    is_robust = _is_robust(how, len(passes))
    squared_distances = np.zeros(len(passes))
    chunks = []
    for start in range(0, blocks, _CHUNK):
        stop = min(start + _CHUNK, blocks)
        if is_robust:
            values = np.stack([_decoded(sketches, start, stop, codec, 1.0) for sketches in passes])
            center = _robust_mean(values, how)
            squared_distances += np.square(values - center).sum((1, 2))
        else:
            center = np.zeros((stop - start, SLOPE_BLOCK), np.float32)
            for sketches in passes:
                center += _decoded(sketches, start, stop, codec, sketches.targets / targets)
        chunks.append(codec.encode(center, rotation))
    scales, packed = map(b"".join, zip(*chunks, strict=True))
    return RoundedSlopes(codec.bits, scales, packed), _count_outliers(squared_distances) if is_robust else 0


def _decoded(sketches: PassSketches, start: int, stop: int, codec: Codec, weight: float) -> Floats:
    """Return the slopes of a range of a pass's blocks, times a weight."""
    packed = sketches.slopes[start * codec.block_bytes : stop * codec.block_bytes]
    levels, factors = codec.decode(sketches.scales[start:stop], packed)
    levels *= factors * np.float32(weight)
    return np.asarray(levels, np.float32)
