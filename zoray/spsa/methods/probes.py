"""Turns the losses of an SPSA step into its commit.

A *probe* measures the *slope* of the loss along one random direction z_k, from two losses. The run's *method*, such as
MeZO, turns the slopes into coefficients c_k. The commit holds these as int8 values with one step size eta, and means
theta <- decay * theta - eta * sum_k c_k z_k.

With SPSA, only this module combines results of several replicas. It runs in one process, in float64 and in a fixed
order. So the commit does not depend on which replica ran which probe, or on which result came first.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from zoray.errors import NumericsError, ZorayError
from zoray.ledger.commits import COEFFICIENT_LIMIT, HASH_SIZE, MAX_DIRECTIONS, Commit, float32, make_commit
from zoray.spsa.methods.base import Method, Slopes, State, mean, mean_square
from zoray.spsa.methods.descent import Mezo

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

_MEZO = Mezo()

_MIN_SCALE = 2.0**-126
"""The smallest float32 that is not denormal."""


class MeanLoss(NamedTuple):
    """Mean loss of a batch, and its sampling noise.

    Attributes:
        noise: The scaled difference between the losses of the batch's two halves (`RowLosses.noise`). Its square
            estimates the variance of `loss` over batches. It is None for a batch of one row.
    """

    loss: float
    noise: float | None = None


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """What `Replica.probe` has measured along one direction z, as float32 values.

    Attributes:
        step: Number of the step.
        direction: Number of the direction in the step.
        slope: Derivative of the loss along z, estimated from two losses.
        loss: Mean of the two losses; for a one-sided probe, the loss at the unperturbed weights.
        noise: The scaled difference between the slopes on the batch's two halves. Its square estimates the variance of
            `slope` over batches. Default: None, as for a batch of one row.
        curvature: Second derivative of the loss along z. Default: None, if it was not measured.

    Example:
        >>> probe = zoray.Replica(model).probe(step=0, direction=3, batch=batch, epsilon=1e-3)
        >>> probe.direction, type(probe.slope), probe.curvature
        (3, <class 'float'>, None)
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
        slopes: Slope of each direction, or NaN if a loss was not finite.
        noise_share: Fraction of the slopes' mean square that comes from the choice of examples, or NaN if unknown.
        step_factor: Factor by which the method has shortened its steps because the loss rose.
        share_left_out, outliers, signal_share: As in `StepGradient`. SPSA leaves out single directions.
        directions: Number of directions if there are too many to list, as with AdamW. `slopes` then has only one RMS.
        rate_factor: Factor by which a changed batch size and `find_rate` have multiplied the learning rate.
    """

    commit: Commit
    slopes: tuple[float, ...] | npt.NDArray[np.float64]
    noise_share: float = math.nan
    step_factor: float = 1.0
    share_left_out: float = 0.0
    outliers: int = 0
    directions: int | None = None
    signal_share: float = math.nan
    rate_factor: float = 1.0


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
    gain: float = 1.0,
    ahead: float = 0.0,
) -> StepUpdate:
    """Make the commit of `step` from the results of all its probes, in any order.

    The function `commit` describes the arguments that are not listed here.

    Args:
        previous: Hash of the previous commit (32 bytes).
        state: The `method_state` of the previous commit.
        gain: Number of steps at the run's initial batch size that this step is worth.
        ahead: The run's progress in such steps, minus the number of steps that it has made.

    Raises:
        ZorayError: A result is missing, given twice, or belongs to another step.
        NumericsError: The update is too large for float32.
    """
    probes = _sorted(step, results, directions)
    slopes = [probe.slope if math.isfinite(probe.slope) and math.isfinite(probe.loss) else math.nan for probe in probes]
    finite = [probe for probe, slope in zip(probes, slopes, strict=True) if not math.isnan(slope)]
    left_out = 1 - len(finite) / directions
    if not finite:
        # A null commit: it changes neither the weights nor the method's state.
        commit = make_commit(step, 0.0, 1.0, math.nan, [0] * directions, previous, state)
        return StepUpdate(commit, tuple(slopes), step_factor=method.step_factor(state), share_left_out=left_out)
    loss = mean([probe.loss for probe in finite])
    noise = noise_share(finite)
    values = tuple(probe.slope for probe in finite)
    curvatures = [probe.curvature for probe in finite if probe.curvature and math.isfinite(probe.curvature)]
    measured = Slopes(values, directions, loss, noise, probes[0].curvature, gain, ahead, mean(curvatures or [0.0]))
    method.check(step, measured)
    finite_coefficients, new_state = method.coefficients(measured, state)
    remaining = iter(finite_coefficients)
    coefficients, scale = quantize([0.0 if math.isnan(slope) else next(remaining) for slope in slopes])
    eta = float32(learning_rate * scale / directions)
    decay = float32(1.0 - learning_rate * weight_decay)
    if not (math.isfinite(eta) and math.isfinite(decay)):
        what = f"step {step + 1} would scale its update by {eta} and the weights by {decay}"
        raise NumericsError(what, where="learning_rate", advice="lower it")
    commit = make_commit(step, eta, decay, float32(loss), coefficients, previous, new_state)
    found = method.found_factor(new_state)
    return StepUpdate(commit, tuple(slopes), noise, method.step_factor(new_state), left_out, rate_factor=found)


def commit(
    step: int,
    probes: Iterable[ProbeResult],
    *,
    learning_rate: float,
    weight_decay: float = 0.0,
    method: Method = _MEZO,
    after: Commit | None = None,
) -> Commit:
    """Return the commit of a step of SPSA. With K directions z_k, it subtracts learning_rate / K * sum_k c_k z_k.

    Args:
        step: Number of the step, from 0.
        probes: One result for each of the directions 0, 1, ..., in any order.
        learning_rate: Learning rate of this step.
        weight_decay: The weights are also multiplied by 1 - learning_rate * weight_decay. Default: 0.
        method: Rule that turns the slopes into the coefficients c_k. Default: MeZO's SGD, whose c_k is the slope.
        after: The previous commit. The new one is chained to its hash, and continues its method's state. Default: None.

    Raises:
        ZorayError: There is no probe, or a direction is missing.

    Example:
        The coefficients are quantized to int8, so that the largest is 127 or -127:

        >>> probes = [zoray.ProbeResult(0, 0, slope=1.27, loss=3.0), zoray.ProbeResult(0, 1, slope=-0.5, loss=3.0)]
        >>> commit = zoray.commit(0, probes, learning_rate=0.1)
        >>> commit.coefficients
        (127, -50)
        >>> round(commit.eta, 6)  # learning_rate / K, times the quantization scale of 0.01
        0.0005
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
    """Estimate the fraction of the slopes' mean square that comes from the choice of examples.

    The result can be above 1. It is NaN if a probe has no `noise`.
    """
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
    """Quantize finite values to integers from -127 to 127. Return these and the scale: value = integer * scale.

    For example, [1.27, -0.5] gives [127, -50] and 0.01.
    """
    scale = max(map(abs, values), default=0.0) / COEFFICIENT_LIMIT
    # As a denormal float32 the scale would be inexact, and an integer could exceed 127.
    if scale < _MIN_SCALE:
        return [0] * len(values), 0.0
    return [round(value / scale) for value in values], scale
