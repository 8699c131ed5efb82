"""The share of signal in a pass's gradient, from the squared norms of a step's passes and of their mean.

The noise of two passes is independent, so their product has signal alone (McCandlish et al. 2018, appendix A).
Every data set takes part in every step. So noise is measured within each, and what they differ by is none.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from zoray.spsa.methods.base import total


class Squares(NamedTuple):
    """The squared norms of gradients per target: of the passes' mean over all their targets, and of each pass."""

    of_mean: float
    of_passes: Sequence[float]

    @staticmethod
    def of(gradients: Iterable[npt.NDArray[np.float64]], targets: Sequence[int]) -> Squares:
        """Return the squares of flat gradients with these numbers of targets."""
        whole = sum(targets)
        center: npt.NDArray[np.float64] = np.zeros(1)
        of_passes = []
        for gradient, count in zip(gradients, targets, strict=True):
            center = center + count / whole * gradient
            of_passes.append(ordered_sum(np.square(gradient)))
        return Squares(ordered_sum(np.square(center)), of_passes)


class DataSet(NamedTuple):
    """A step's passes on one data set, two or more.

    Attributes:
        targets: Weighted targets of each pass.
        voters, squares: The same of the passes whose gradient is not zero, and their squared norms.
    """

    targets: Sequence[int]
    voters: Sequence[int]
    squares: Squares


def share_of_signal(data_sets: Sequence[DataSet], of_mean: float, rounding_variance: float) -> float:
    """Return signal / (signal + noise), or NaN. The noise is that of the step's mean, times its number of passes.

    Args:
        of_mean: Squared norm of the mean over all passes whose gradient is not zero.
        rounding_variance: Squared norm that the rounding adds to a pass, as a share of its own.
    """
    whole = sum(sum(data.targets) for data in data_sets)
    voting = sum(sum(data.voters) for data in data_sets) / whole
    signal = of_mean * voting * voting
    noise = 0.0
    for data in data_sets:
        targets = sum(data.targets)
        weights = [count / targets for count in data.voters]
        weighted = [weight * square for weight, square in zip(weights, data.squares.of_passes, strict=True)]
        own_terms = total([weight * square for weight, square in zip(weights, weighted, strict=True)])
        own_mean = data.squares.of_mean * total(weights) * total(weights)
        pairs = (targets**2 - sum(count**2 for count in data.targets)) / targets**2
        product = (own_mean - own_terms) / pairs
        squared_share = targets**2 / whole**2
        signal += squared_share * (product - own_mean)
        noise += squared_share * (total(weighted) / (1 + rounding_variance) - product) / len(data.targets)
    # Passes that are nearly equal are also rounded alike, and the noise would seem negative.
    noise = max(0.0, noise) * sum(len(data.targets) for data in data_sets)
    return signal / (signal + noise) if 0 < signal + noise < math.inf else math.nan


def ordered_sum(values: npt.NDArray[np.floating[Any]]) -> float:
    """Return the float64 sum of a flat array, from first to last. The order of NumPy's own sum is not promised."""
    return float(values.astype(np.float64, copy=False).cumsum()[-1]) if len(values) else 0.0
