"""Combines the sketches of a step's passes: their sum, or a robust estimate of it.

The coordinate-wise trimmed mean and median are those of Yin et al. 2018. All results have the same bits on any machine
and with any number of threads.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import Ranks
from zoray.methods.muon import Floats, spans_of
from zoray.methods.passes import PassSketches

Aggregation = Literal["mean", "trimmed_mean", "median"]

_TRIMMED_SHARE = 0.25
"""Share of the passes that the trimmed mean leaves out at each end; at least one pass."""

_OUTLIER_FACTOR = 5.0
"""A pass is an outlier if it is so many times as far from the aggregate as the median pass."""

_EXACT = 2**24
"""float32 holds all integers up to this."""

_GROUP = 32
"""Passes that are added in one float32 product."""

_LARGEST_WEIGHT = _EXACT // (128 * _GROUP)
"""Up to this, a group's weighted sum of int8 slopes is exact."""


class Aggregate(NamedTuple):
    """The sketches of a whole step, all parameters one after the other, and how many passes are outliers."""

    summed: Floats
    outliers: int = 0


def aggregate(passes: Sequence[PassSketches], ranks: Sequence[Ranks], how: Aggregation = "mean") -> Aggregate:
    """Return the sum of the passes' sketches; or a robust mean per target, times the targets.

    Two passes have only a sum.
    """
    if not _is_robust(how, len(passes)):
        return Aggregate(add_sketches(passes, ranks))
    targets = np.array([sketches.targets for sketches in passes])
    scales = _scales(passes, ranks) / targets[:, None]
    slopes = _slopes(passes)
    center = np.zeros(slopes.shape[1])
    squared_distances = np.zeros(len(passes))
    for index, span in enumerate(spans_of(ranks)):
        values = slopes[:, span] * scales[:, index, None]
        center[span] = _robust_mean(values, how)
        squared_distances += np.square(values - center[span]).sum(1)
    return Aggregate(center * targets.sum(), _count_outliers(squared_distances))


def _is_robust(how: Aggregation, passes: int) -> bool:
    return how != "mean" and passes >= 3


def _robust_mean(values: npt.NDArray[Any], how: Aggregation) -> npt.NDArray[Any]:
    """Return the trimmed mean over the first axis. The median is the trimmed mean that keeps one or two."""
    at_each_end = (len(values) - 1) // 2 if how == "median" else max(1, int(_TRIMMED_SHARE * len(values)))
    kept = np.sort(values, axis=0)[at_each_end:-at_each_end]
    return np.asarray(sum(kept) / len(kept))  # row after row: the order of numpy's own sum is not promised


def _count_outliers(squared_distances: Floats) -> int:
    return int((squared_distances > _OUTLIER_FACTOR**2 * np.median(squared_distances)).sum())


def add_sketches(passes: Sequence[PassSketches], ranks: Sequence[Ranks]) -> Floats:
    """Return the sum of the passes' sketches.

    A parameter's scales are rounded to integers, the largest of a group of passes to 4096. A product of these with the
    slopes is exact in float32, whatever the order of its sum.
    """
    sizes = [left * right for left, right in ranks]
    spans = spans_of(ranks)
    summed = np.zeros(sum(sizes))
    for first in range(0, len(passes), _GROUP):
        group = passes[first : first + _GROUP]
        scales = _scales(group, ranks)
        slopes = _slopes(group)
        units = scales.max(0) / _LARGEST_WEIGHT
        weights = np.rint(scales / np.where(units > 0, units, 1)).astype(np.float32).T.copy()  # (parameters, passes)
        products = np.empty(len(summed), np.float32)
        for pass_weights, span in zip(weights, spans, strict=True):
            np.matmul(pass_weights, slopes[:, span].astype(np.float32), out=products[span])
        summed += products * units.repeat(sizes)
    return summed


def _scales(passes: Sequence[PassSketches], ranks: Sequence[Ranks]) -> Floats:
    """Return the scales of all sketches, with shape (passes, parameters)."""
    scales = np.frombuffer(b"".join(sketches.scales for sketches in passes), "<f4")
    return scales.reshape(len(passes), len(ranks)).astype(np.float64)


def _slopes(passes: Sequence[PassSketches]) -> npt.NDArray[np.int8]:
    """Return the slopes of all sketches, with shape (passes, slopes of all parameters)."""
    return np.frombuffer(b"".join(sketches.slopes for sketches in passes), np.int8).reshape(len(passes), -1)
