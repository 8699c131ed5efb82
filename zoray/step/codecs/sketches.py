"""The codec of Muon: a small sketch of each matrix's gradient, in bytes.

For each trained matrix W and each step, the seed gives sign vectors A (rows, p) and B (cols, q). They span p q
directions a_i b_j^T, whose slopes are one small matrix, the sketch C = A^T (dL/dW) B. A message has the sketches of
the summed loss as int8, with a float32 scale for each.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import accumulate, batched, pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import COEFFICIENT_LIMIT, Ranks, float32
from zoray.step.codecs import base
from zoray.step.codecs.base import Aggregation, GradientCodec, Shapes, Weighted
from zoray.step.codecs.signal import Squares, ordered_sum
from zoray.step.records import NOT_FINITE, EncodedGradient, PassResult

if TYPE_CHECKING:
    import torch

    from zoray.model.replica import Replica
    from zoray.spsa.directions import Layout

Floats = npt.NDArray[np.float64]

_EXACT = 2**24
"""Limit up to which float32 holds all integers."""

_GROUP = 32
"""Passes that are added in one float32 product."""

_LARGEST_WEIGHT = _EXACT // (128 * _GROUP)
"""Largest weight at which a group's weighted sum of int8 slopes is exact."""

_UNSAMPLED_PASSES = 8
"""Number of passes whose slopes are all read for their norms. More passes share that much reading."""


class SummedSketches(NamedTuple):
    """The sketches of a step.

    Attributes:
        summed: Entries of all sketches, one parameter after the other.
        factor: Factor that turns them into those of the step's gradient.
    """

    shapes: Shapes
    summed: Floats
    factor: float


@dataclass(frozen=True, kw_only=True)
class SketchCodec(GradientCodec[SummedSketches]):
    """Sends sketches. A message and a commit have at most `budget` bytes."""

    budget: int

    def plan(self, replica: Replica, unreached: Collection[str]) -> Shapes:
        """Share the bytes among the parameters."""
        from zoray.step.codecs.sketch_shapes import plan_sketches

        return Shapes(*plan_sketches(replica, self.budget, unreached))

    def check_layout(self, layout: Layout) -> None:
        from zoray.step.codecs.sketch_shapes import slopes_in

        slopes_in(self.budget, len(layout.specs), len(layout.specs))

    def rounded(
        self, replica: Replica, step: int, values: torch.Tensor, loss: float | torch.Tensor, targets: int | torch.Tensor
    ) -> PassResult:
        sketches = rounded_sketches(values, self.shapes.ranks, int(targets))
        return NOT_FINITE if sketches is None else PassResult((), 0.0, float32(float(loss)), sketches=sketches)

    def size_defect(self, sketches: EncodedGradient) -> str | None:
        """Require a byte for each slope, and a valid scale for each parameter."""
        if defect := base.wrong_sizes(sketches, 4 * len(self._sizes), sum(self._sizes)):
            return defect
        has_valid_scales = all(map(base.is_size, np.frombuffer(sketches.scales, "<f4").tolist()))
        return None if has_valid_scales else "a scale that is negative or not finite"

    def mean(self, step: int, passes: Sequence[Weighted], scale: float) -> tuple[SummedSketches, int]:
        summed, outliers = aggregate(list(map(repeated, passes)), self.shapes.ranks, self.aggregation)
        targets = sum(weighted.targets for weighted in passes)
        return SummedSketches(self.shapes, summed, scale / max(1, targets)), outliers

    def squares(self, passes: Sequence[Weighted], values: SummedSketches) -> Squares:
        """Take the mean's norm from the sum, unless that is a robust one. Many passes give only a sample each."""
        if base.is_robust_mean(self.aggregation, len(passes)):
            return super().squares(passes, values)
        parameters = np.arange(len(self._sizes)).repeat(self._sizes)
        stride = math.ceil(len(passes) / _UNSAMPLED_PASSES)
        of_passes = []
        for number, weighted in enumerate(passes):
            sketches = weighted.sketches
            sample = slice(number % stride, None, stride)  # together, the passes cover all slopes
            scales = np.frombuffer(sketches.scales, "<f4").astype(np.float64) / sketches.targets
            slopes = scales.take(parameters[sample]) * np.frombuffer(sketches.slopes, np.int8)[sample]
            of_passes.append(stride * ordered_sum(np.square(slopes)))
        targets = sum(weighted.targets for weighted in passes)
        return Squares(ordered_sum(np.square(values.summed / float(targets))), of_passes)

    def commit_bytes(self, weights: int) -> int:
        """Return the budget. Sketches are rectangles, so a commit is a few percent smaller."""
        return self.budget

    def decoded(self, sketches: EncodedGradient) -> Floats:
        scales = np.frombuffer(sketches.scales, "<f4").astype(np.float64).repeat(self._sizes)
        return scales * np.frombuffer(sketches.slopes, np.int8)

    @property
    def _sizes(self) -> tuple[int, ...]:
        return tuple(left * right for left, right in self.shapes.ranks)


def rounded_sketches(values: torch.Tensor, ranks: Sequence[Ranks], targets: int) -> EncodedGradient | None:
    """Return flat sketches as int8, with a scale for each parameter, or None if one of them is not finite."""
    import torch

    sketches = torch.split(values.cpu(), [left * right for left, right in ranks if left and right])
    scales = torch.stack([sketch.abs().max() for sketch in sketches]) / COEFFICIENT_LIMIT
    if not scales.isfinite().all():
        return None
    # A denormal scale would be inexact, and a slope could exceed 127.
    scales = scales.clamp(min=torch.finfo(torch.float32).tiny)
    slopes = torch.cat([sketch / scale for sketch, scale in zip(sketches, scales, strict=True)])
    all_scales = torch.zeros(len(ranks))
    all_scales[[all(pair) for pair in ranks]] = scales
    packed = slopes.round().to(torch.int8).numpy().tobytes()
    return EncodedGradient(targets, all_scales.numpy().astype("<f4").tobytes(), packed)


def repeated(weighted: Weighted) -> EncodedGradient:
    """Return the sketches of a batch that has a pass's examples `weight` times."""
    scales = np.frombuffer(weighted.sketches.scales, "<f4").astype(np.float64) * weighted.weight
    in_range = scales.clip(max=np.finfo(np.float32).max).astype("<f4")
    return EncodedGradient(weighted.targets, in_range.tobytes(), weighted.sketches.slopes)


class Aggregate(NamedTuple):
    """The sketches of a whole step, all parameters one after the other, and the number of outlying passes."""

    summed: Floats
    outliers: int = 0


def aggregate(passes: Sequence[EncodedGradient], ranks: Sequence[Ranks], how: Aggregation = "mean") -> Aggregate:
    """Return the sum of the passes' sketches, or a robust mean per target times the number of targets."""
    if not base.is_robust_mean(how, len(passes)):
        return Aggregate(add_sketches(passes, ranks))
    targets = np.array([sketches.targets for sketches in passes])
    scales = _scales(passes, ranks) / targets[:, None]
    slopes = _slopes(passes)
    center = np.zeros(slopes.shape[1])
    squared_distances = np.zeros(len(passes))
    for index, span in enumerate(spans_of(ranks)):
        values = slopes[:, span] * scales[:, index, None]
        center[span] = base.robust_mean(values, how)
        squared_distances += np.square(values - center[span]).sum(1)
    return Aggregate(center * targets.sum(), base.count_outliers(squared_distances))


def add_sketches(passes: Sequence[EncodedGradient], ranks: Sequence[Ranks]) -> Floats:
    """Return the sum of the passes' sketches.

    A parameter's scales are rounded to integers, the largest of a group of passes to 4096. A product of these with the
    slopes is exact in float32, whatever the order of its sum.
    """
    sizes = [left * right for left, right in ranks]
    spans = spans_of(ranks)
    summed = np.zeros(sum(sizes))
    for group in batched(passes, _GROUP):
        scales = _scales(group, ranks)
        slopes = _slopes(group)
        units = scales.max(0) / _LARGEST_WEIGHT
        weights = np.rint(scales / np.where(units > 0, units, 1)).astype(np.float32).T.copy()  # (parameters, passes)
        products = np.empty(len(summed), np.float32)
        for pass_weights, span in zip(weights, spans, strict=True):
            np.matmul(pass_weights, slopes[:, span].astype(np.float32), out=products[span])
        summed += products * units.repeat(sizes)
    return summed


def _scales(passes: Sequence[EncodedGradient], ranks: Sequence[Ranks]) -> Floats:
    """Return the scales of all sketches, with shape (passes, parameters)."""
    scales = np.frombuffer(b"".join(sketches.scales for sketches in passes), "<f4")
    return scales.reshape(len(passes), len(ranks)).astype(np.float64)


def _slopes(passes: Sequence[EncodedGradient]) -> npt.NDArray[np.int8]:
    """Return the slopes of all sketches, with shape (passes, slopes of all parameters)."""
    return np.frombuffer(b"".join(sketches.slopes for sketches in passes), np.int8).reshape(len(passes), -1)


def spans_of(ranks: Sequence[Ranks]) -> list[slice]:
    """Return the slice of each parameter's sketch in the concatenation of all."""
    borders = accumulate((left * right for left, right in ranks), initial=0)
    return [slice(start, stop) for start, stop in pairwise(borders)]
