"""Turns the sketches of a step into its update: each is orthogonalized, as Muon does (Jordan 2024).

The result has the same bits on any machine and with any number of threads: matrices are multiplied only in fixed
point, where every partial sum is exact.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np
import numpy.typing as npt

from zoray.ledger.commits import COEFFICIENT_LIMIT, Ranks, SketchUpdate, float32

Floats = npt.NDArray[np.float64]

_ITERATIONS = 5
_QUINTIC = (3.4445, -4.7750, 2.0315)
"""Muon's Newton-Schulz iteration. It takes singular values from 0.003 upward to between 0.7 and 1.2."""

_ONE = 2.0**16
"""Fixed point. Norms stay below 8, so products and their sums need at most 47 of float64's 53 bits."""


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
    return np.rint(product, out=product)


def _max_normalized(matrices: Floats) -> Floats:
    """Return each matrix divided by its largest absolute entry."""
    largest = np.abs(matrices).max((1, 2), keepdims=True)
    return np.divide(matrices, np.where(largest > 0, largest, 1))


def spans_of(ranks: Sequence[Ranks]) -> list[slice]:
    """Return the slice of each parameter's sketch in the concatenation of all."""
    borders = accumulate((left * right for left, right in ranks), initial=0)
    return [slice(start, stop) for start, stop in pairwise(borders)]
