"""Whether two results of one pass agree, allowing for the rounding errors of different hardware."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from zoray.step.records import NO_SLOPE, Decoder, PassResult

_LOSS_ERROR = {32: 1e-5, 16: 1e-2}
"""Rounding error of a loss, relative to max(1, |loss|), for each width of the dtype in bits."""

_SLOPE_ERROR = {32: 0.05, 16: 0.3}
"""Rounding error of a pass's slopes, relative to their norm, for each width of the dtype in bits."""


@dataclass(frozen=True, slots=True)
class Tolerance:
    """How far two correct results of a pass may differ.

    Attributes:
        bits: Precision of the model's arithmetic: 32 for float32, and 16 for any lower one.
        epsilon: SPSA's perturbation size. Dividing a difference of losses by it magnifies their rounding errors.
        decoder: Decoder of the gradients of backward passes. Without one, only their losses and sizes are compared.
    """

    bits: int = 32
    epsilon: float = 1e-3
    decoder: Decoder | None = None

    def agree(self, one: PassResult, other: PassResult) -> bool:
        """Return whether two results of a pass are so close that both can be honest."""
        share = _SLOPE_ERROR[self.bits]
        rounding = max(self._rounding(one), self._rounding(other))
        if not _close(np.array([one.loss]), np.array([other.loss]), 0.0, 10 * rounding):
            return False
        if not _close(_slopes(one), _slopes(other), share, self._slope_rounding(one, rounding)):
            return False
        if not _close(np.array([one.curvature]), np.array([other.curvature]), share, 4 * rounding / self.epsilon**2):
            return False
        if one.sketches is None or other.sketches is None:
            return one.sketches is other.sketches
        if one.sketches.targets != other.sketches.targets or one.sketches.sizes[1] != other.sketches.sizes[1]:
            return False
        if self.decoder is None or not one.sketches.has_slopes:
            return True
        return self.decoder.distance(one.sketches, other.sketches) <= self.decoder.rounded_error(self._share(one))

    def are_identical(self, one: PassResult, other: PassResult) -> bool:
        """Return whether two results of a pass have the same loss and the same gradient, bit for bit."""
        numbers = [(result.loss, result.scale, result.curvature) for result in (one, other)]
        if one.slopes != other.slopes or not np.array_equal(numbers[0], numbers[1], equal_nan=True):
            return False
        if one.sketches is None or other.sketches is None or self.decoder is None or not one.sketches.has_slopes:
            return one.sketches == other.sketches
        if one.sketches.targets != other.sketches.targets or one.sketches.sizes != other.sketches.sizes:
            return False
        return self.decoder.distance(one.sketches, other.sketches) == 0  # their bytes may be on other machines

    def is_telling(self, result: PassResult) -> bool:
        """Return whether agreement with this result proves anything: zero or negated slopes would not agree with it."""
        if result.sketches is not None:
            return result.sketches.has_slopes and self._share(result) < 0.5
        rounding = self._slope_rounding(result, self._rounding(result))
        return bool(np.linalg.norm(np.nan_to_num(_slopes(result))) > 2 * rounding)

    def _rounding(self, result: PassResult) -> float:
        size = abs(result.loss) if math.isfinite(result.loss) else 0.0
        return _LOSS_ERROR[self.bits] * max(1.0, size)

    def _slope_rounding(self, result: PassResult, rounding: float) -> float:
        return math.sqrt(len(result.slopes)) * rounding / self.epsilon

    def _share(self, result: PassResult) -> float:
        """Return the allowed relative error. Near a loss of 0, a gradient has the relative error of the loss."""
        if not result.loss:
            return 2.0
        return _SLOPE_ERROR[self.bits] + min(2.0, _LOSS_ERROR[self.bits] / abs(result.loss))


def _slopes(result: PassResult) -> npt.NDArray[np.float64]:
    return np.array([math.nan if slope == NO_SLOPE else slope * result.scale for slope in result.slopes], np.float64)


def _close(one: npt.NDArray[np.float64], other: npt.NDArray[np.float64], share: float, amount: float) -> bool:
    """Return whether |one - other| <= share * max(|one|, |other|) + amount, in the Euclidean norm.

    Non-finite entries are left out, and must be at the same positions in both.
    """
    finite = np.isfinite(one)
    if not np.array_equal(finite, np.isfinite(other)):
        return False
    one = one[finite]
    other = other[finite]
    size = max(float(np.linalg.norm(one)), float(np.linalg.norm(other)))
    return float(np.linalg.norm(one - other)) <= share * size + amount
