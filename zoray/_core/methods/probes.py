"""Turns the losses of a step into its commit.

With SPSA, only this module combines results of several replicas. It runs in one process, in float64 and in a fixed
order. So the commit does not depend on which replica ran which probe, or on which result came first.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from zoray._core.ledger.commits import COEFFICIENT_LIMIT, HASH_SIZE, MAX_DIRECTIONS, Commit, float32, make_commit
from zoray._core.methods.base import Method, Slopes, State, mean, mean_square
from zoray._core.methods.descent import Mezo
from zoray.errors import NumericsError, ZorayError

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

_MEZO = Mezo()

_MIN_SCALE = 2.0**-126
"""The smallest float32 that is not denormal."""


class MeanLoss(NamedTuple):
    """Mean loss of a batch, and its sampling noise.

    Attributes:
        noise: is a random number with mean 0 and the variance of `loss` over batches, computed from the difference
            between the two halves of the batch (`RowLosses.noise`); None for fewer than two rows.
    """

    loss: float
    noise: float | None = None


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of one probe: the loss of a batch at two points along a direction z. Float32 values.

    Attributes:
        step, direction: are the number of the step, and of the direction in it.
        slope: is the derivative of the loss along z, estimated from the two losses.
        loss: is the mean of the two losses; for one-sided probes, the loss at the weights themselves.
        noise: is the same for the slope as `MeanLoss.noise` for a loss.
        curvature: is the second derivative of the loss along z, or None if it was not measured.
    """

    step: int
    direction: int
    slope: float
    loss: float
    noise: float | None = None
    curvature: float | None = None


def two_sided_probe(step: int, direction: int, plus: MeanLoss, minus: MeanLoss, epsilon: float) -> ProbeResult:
    """Return the result for the losses at theta + epsilon z and theta - epsilon z (Spall 1992)."""
    slope, noise = _difference(plus, minus, 2 * epsilon)
    return ProbeResult(step, direction, slope, float32((plus.loss + minus.loss) / 2), noise)


def one_sided_probe(step: int, direction: int, plus: MeanLoss, center: MeanLoss, epsilon: float) -> ProbeResult:
    """Return the result for the losses at theta + epsilon z and at theta (FZOO, arXiv 2506.09034)."""
    slope, noise = _difference(plus, center, epsilon)
    return ProbeResult(step, direction, slope, float32(center.loss), noise)


def _difference(one: MeanLoss, other: MeanLoss, distance: float) -> tuple[float, float | None]:
    """Return the slope between two points, and its noise."""
    noise = None
    if one.noise is not None and other.noise is not None:
        noise = float32((one.noise - other.noise) / distance)
    return float32((one.loss - other.loss) / distance), noise


@dataclass(frozen=True, slots=True)
class StepUpdate:
    """A commit, with the figures for logs and metrics.

    Attributes:
        commit: is the record for the ledger.
        slopes: has the slope of each direction, or NaN if a loss was not finite.
        noise_share, step_factor: are explained in `Slopes` and `Method`.
        share_left_out: is the share of backward passes whose loss or gradient was not finite.
        outliers: are the backward passes that lie far from the others, if they are aggregated robustly.
        directions: is their number if there are too many to list. `slopes` then has only their RMS.
    """

    commit: Commit
    slopes: tuple[float, ...] | npt.NDArray[np.float64]
    noise_share: float = math.nan
    step_factor: float = 1.0
    share_left_out: float = 0.0
    outliers: int = 0
    directions: int | None = None


def decide_commit(
    step: int,
    results: Iterable[ProbeResult],
    *,
    directions: int,
    learning_rate: float,
    previous: bytes,
    weight_decay: float = 0.0,
    method: Method = _MEZO,
    state: State = (),
) -> StepUpdate:
    """Make the commit of `step`, from the results of all its probes in any order.

    Args:
        previous: is the hash of the commit before (32 bytes).
        weight_decay: multiplies the weights by 1 - learning_rate * weight_decay.
        method: turns slopes into coefficients.
        state: is the `method_state` of the commit before.

    Raises:
        ZorayError: a result is missing, given twice, or belongs to another step.
        NumericsError: the update is too large for float32.
    """
    probes = _sorted(step, results, directions)
    slopes = [probe.slope if math.isfinite(probe.slope) and math.isfinite(probe.loss) else math.nan for probe in probes]
    finite = [probe for probe, slope in zip(probes, slopes, strict=True) if not math.isnan(slope)]
    if not finite:
        # A null commit: it changes neither the weights nor the method's state.
        commit = make_commit(step, 0.0, 1.0, math.nan, [0] * directions, previous, state)
        return StepUpdate(commit, tuple(slopes), step_factor=method.step_factor(state))
    loss = mean([probe.loss for probe in finite])
    noise = noise_share(finite)
    values = tuple(probe.slope for probe in finite)
    measured = Slopes(values, directions, loss, noise, probes[0].curvature)
    method.check(step, measured)
    finite_coefficients, new_state = method.coefficients(measured, state)
    remaining = iter(finite_coefficients)
    coefficients, scale = quantize([0.0 if math.isnan(slope) else next(remaining) for slope in slopes])
    eta = float32(learning_rate * scale / directions)
    decay = float32(1.0 - learning_rate * weight_decay)
    if not (math.isfinite(eta) and math.isfinite(decay)):
        what = f"step {step} would scale its update by {eta} and the weights by {decay}"
        raise NumericsError(what, where="learning_rate", advice="lower it")
    commit = make_commit(step, eta, decay, float32(loss), coefficients, previous, new_state)
    return StepUpdate(commit, tuple(slopes), noise, method.step_factor(new_state))


def commit(
    step: int,
    probes: Iterable[ProbeResult],
    *,
    learning_rate: float,
    weight_decay: float = 0.0,
    method: Method = _MEZO,
    after: Commit | None = None,
) -> Commit:
    """Make the commit of `step` from the results of its probes, for scripts without a ledger.

    Args:
        step: is the number of the step, from 0.
        probes: has one result for each of the directions 0, 1, ..., in any order.
        learning_rate: moves the weights by learning_rate / K * sum_k c_k z_k, for K directions.
        weight_decay: multiplies the weights by 1 - learning_rate * weight_decay.
        method: turns the slopes into the coefficients c_k. The default is MeZO's SGD.
        after: is the last commit. Methods with a state, such as `curvature`, need it.

    Raises:
        ZorayError: there is no probe, or a direction is missing.
    """
    results = list(probes)
    return decide_commit(
        step,
        results,
        directions=1 + max((result.direction for result in results), default=-1),
        learning_rate=learning_rate,
        previous=after.hash if after else bytes(HASH_SIZE),
        weight_decay=weight_decay,
        method=method,
        state=after.method_state if after else (),
    ).commit


def noise_share(probes: Sequence[ProbeResult]) -> float:
    """Estimate `Slopes.noise_share`. The result can be above 1, and is NaN if a probe has no noise sample."""
    samples = [probe.noise for probe in probes if probe.noise is not None and math.isfinite(probe.noise)]
    power = mean_square([probe.slope for probe in probes])
    return mean_square(samples) / power if power and len(samples) == len(probes) else math.nan


def _sorted(step: int, results: Iterable[ProbeResult], directions: int) -> list[ProbeResult]:
    """Return the results in the order of their directions. There must be exactly one for each."""
    if not 0 < directions <= MAX_DIRECTIONS:
        advice = f"use 1 to {MAX_DIRECTIONS}: the update is exact up to there"
        raise ZorayError(f"step {step} has {directions} directions", advice=advice)
    ordered = sorted(results, key=lambda result: result.direction)
    if [(result.step, result.direction) for result in ordered] != [(step, k) for k in range(directions)]:
        given = ", ".join(f"{result.step}:{result.direction}" for result in ordered[:8])
        raise ZorayError(f"step {step} needs one result for each of {directions} directions, and was given {given}")
    return ordered


def quantize(values: Sequence[float]) -> tuple[list[int], float]:
    """Round finite values to multiples of a scale. Return the factors, -127 to 127, and the scale."""
    scale = max(map(abs, values), default=0.0) / COEFFICIENT_LIMIT
    # As a denormal float32 the scale would be inexact, and a factor could exceed 127.
    if scale < _MIN_SCALE:
        return [0] * len(values), 0.0
    return [round(value / scale) for value in values], scale
