"""`optimizer: muon`: trains any matrices, all weights too, from a small sketch C of each gradient.

The coordinator orthogonalizes each sketch, as Muon does (Jordan 2024), and commits W <- W - eta A C B^T. New bases A
and B come with every step, so the sum of the updates has full rank. Nothing is kept from step to step.

The result has the same bits on any machine and with any number of threads: matrices are multiplied only in fixed
point, where every partial sum is exact.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from zoray.errors import NumericsError
from zoray.ledger.commits import COEFFICIENT_LIMIT, Ranks, SketchUpdate, float32, make_commit
from zoray.schema.backprop import OPTIMIZERS
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.codecs.base import Aggregation, GradientCodec, StepScale
from zoray.step.codecs.sketches import Floats, SketchCodec, SummedSketches, spans_of
from zoray.step.optimizers.base import GradientOptimizer
from zoray.step.records import Step, StepGradient

_ITERATIONS = 5

_QUINTIC = (3.4445, -4.7750, 2.0315)
"""Muon's Newton-Schulz iteration. It takes singular values from 0.003 upward to between 0.7 and 1.2."""

_ONE = 2.0**16
"""Unit of the fixed point. Norms stay below 8, so products and their sums need at most 47 of float64's 53 bits."""


@dataclass(frozen=True)
class Muon(GradientOptimizer[SummedSketches]):
    """Muon on a small random sketch of each matrix's gradient. It takes no arguments, and keeps no state.

    It can train all weights. Its learning rate is relative: at 0.01, a step changes a matrix by 1 % of its magnitude.

    Example:
        >>> first, second = zoray.train_steps(model, get_batch, optimizer=zoray.Muon(), learning_rate=0.01, max_steps=2)
        >>> second.loss < first.loss
        True
    """

    keys, is_elementwise, fast_passes = OPTIMIZERS["muon"]

    def describe(self, budget: int) -> str:
        return f"up to {budget:,} bytes a commit"

    def make_codec(self, budget: int, aggregation: Aggregation, loss: StepScale) -> GradientCodec[SummedSketches]:
        return SketchCodec(loss=loss, aggregation=aggregation, budget=budget)

    def commit(self, step: Step, combined: StepGradient[SummedSketches]) -> StepUpdate:
        """Orthogonalize each sketch."""
        shapes, summed, factor = combined.values
        update = orthogonal_update(summed, shapes.ranks, [step.learning_rate * unit for unit in shapes.units])
        if not all(map(math.isfinite, update.etas)):
            what = f"step {step.number + 1} would scale its update by more than a float32 holds"
            raise NumericsError(what, where="learning_rate", advice="lower it")
        loss = combined.loss
        commit = make_commit(step.number, 0.0, step.decay(loss), loss, (), step.previous, sketches=update)
        slopes = summed * (math.nan if math.isnan(loss) else factor)
        return StepUpdate(commit, slopes, outliers=combined.outliers, share_left_out=combined.share_left_out)


def orthogonal_update(summed: Floats, ranks: Sequence[Ranks], rates: Sequence[float]) -> SketchUpdate:
    """Return the update whose eta C has the singular vectors of each parameter's sketch, and an RMS of its rate."""
    spans = spans_of(ranks)
    coefficients = np.zeros(len(summed), np.int8)
    etas = [0.0] * len(ranks)
    by_ranks: dict[Ranks, list[int]] = defaultdict(list)
    for index, pair in enumerate(ranks):
        if all(pair):
            by_ranks[pair].append(index)
    for pair, indices in by_ranks.items():
        matrices = orthogonalize(np.stack([summed[spans[index]].reshape(pair) for index in indices]))
        rounded = np.rint(_max_normalized(matrices) * COEFFICIENT_LIMIT)
        sizes = np.sqrt(np.square(rounded).mean((1, 2)))
        for index, matrix, size in zip(indices, rounded, sizes.tolist(), strict=True):
            coefficients[spans[index]] = matrix.reshape(-1)
            etas[index] = float32(rates[index] / size) if size else 0.0
    return SketchUpdate(tuple(ranks), tuple(etas), coefficients.tobytes())


def orthogonalize(matrices: Floats) -> Floats:
    """Approximate U V^T for each U S V^T of (matrices, p, q). Singular values that are 0 stay small."""
    if matrices.shape[1] > matrices.shape[2]:
        return orthogonalize(matrices.transpose(0, 2, 1)).transpose(0, 2, 1)
    x = np.rint(_max_normalized(matrices) * _ONE, order="C")
    if matrices.shape[1] == 1:
        return x / _ONE
    x = np.rint(x * (_ONE / np.sqrt(np.square(x).sum((1, 2), keepdims=True)).clip(min=1)))
    a, b, c = _QUINTIC
    diagonal = np.arange(x.shape[1])
    for _ in range(_ITERATIONS):  # x <- (a + b G + c G G) x, with G = x x^T
        gram = _product(x, x.transpose(0, 2, 1).copy())
        factor = _product(gram, gram, c)
        factor += np.rint(np.multiply(gram, b, out=gram), out=gram)
        factor[:, diagonal, diagonal] += round(a * _ONE)
        x = _product(factor, x)
    return x / _ONE


def _product(left: Floats, right: Floats, factor: float = 1.0) -> Floats:
    """Return factor * left @ right in fixed point: all three hold integers, in units of 1 / `_ONE`."""
    product = left @ right
    product *= factor / _ONE
    rounded: Floats = np.rint(product, out=product)
    return rounded


def _max_normalized(matrices: Floats) -> Floats:
    """Return each matrix divided by its largest absolute entry."""
    largest = np.abs(matrices).max((1, 2), keepdims=True)
    return np.divide(matrices, np.where(largest > 0, largest, 1))
