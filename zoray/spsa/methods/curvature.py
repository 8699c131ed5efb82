"""SGD with a learning rate that has no unit: 0.1 suits any model.

A step of eta along sum_k g_k z_k changes the loss by about -eta sum g_k^2 + eta^2/2 sum g_k^2 z'Hz, so the best eta
is 1/z'Hz. One more forward pass per step measures z'Hz along the first direction; on average it is tr(H) (Hutchinson
1989). Slopes on small batches are mostly noise, and the best step is shorter by the share of signal in them. The
curvature and the share are running means.

The share falls as the model learns, and its running mean lags behind. So the eta^2 term, which is mostly noise, is
capped at a fraction of the loss. That fraction falls as 1/t. Still, where slopes are nearly all noise, steps can be
ten times too long for a while, and longer steps make the slopes larger. Only the loss shows that, so steps are halved
if it rises by more than chance. Of 60 simulated runs of 8,000 steps with a constant loss, none was slowed down.

The method assumes a loss that cannot be negative. Any other loss may stall just above 0.
"""

from __future__ import annotations

import math
from typing import ClassVar, NamedTuple

from zoray.errors import ZorayError
from zoray.ledger.commits import float32
from zoray.spsa.methods.base import Method, Slopes, State, mean_square

_BETA = 0.9
"""Decay of the running means of the curvature."""

_WARMUP_SAMPLES = 10
"""The 10 in the curvature's factor 1 + 10/n after n samples, because the first steps change it most."""

_UNCLIPPED_SAMPLES = 4
_CLIP_FACTOR = 4.0
"""Limit of later samples, in units of the earlier ones' RMS.

One batch can have 100 times the usual curvature, which would stall the run for 40 steps.
"""

_NOISE_BUDGET = 0.1
"""Share of loss / (t + 10) that step t may add at the default rate. It overrides `_MIN_SIGNAL`."""

_TYPICAL_SIGNAL = 0.1
"""Share of signal in the slopes of small batches, until it has been measured."""

_MIN_SIGNAL = 0.01

_SIGNAL_DECAY = 0.998
"""Decay of the share of signal. A short average would shrink steps too early (short-horizon bias, Wu et al. 2018)."""

_SIGNAL_PRIOR_STEPS = 20
"""Steps that the initial guess of the share counts as. No single step counts more than 1/20 of the sums."""

_MAX_SAMPLES = 1 << 20
"""Limit of all counts, so that they stay exact as float32 values."""

_DECAY = 0.95
"""Decay of the running mean of the loss, which covers about 40 steps."""

_SPREAD_DECAY = 0.998

_WARMUP_STEPS = 20
"""Steps before a rise counts, at the start and after each halving."""

_STANDARD_ERRORS = 7.0
"""Standard errors that a rise must exceed. 4 would slow two thirds of healthy runs; 7 slowed none of 135."""

_MIN_RISE = 1e-3
"""Share of the loss that it must also exceed."""

_MIN_FACTOR = 2.0**-10


class _Averages(NamedTuple):
    """Running statistics, as float32 values. The method's state is these, followed by a `LossHistory`.

    Attributes:
        curvature, squared_curvature: Exponential moving averages, without bias correction.
        samples: Number of curvatures that they have seen.
        power, signal: Decaying sums of the slopes' mean square, and of the part of it that is not noise.
    """

    curvature: float = 0.0
    squared_curvature: float = 0.0
    samples: float = 0.0
    signal: float = 0.0
    power: float = 0.0


class Curvature(Method):
    """c_k = 10 K g_k * share of signal / curvature. The 10 cancels the default learning rate."""

    estimator = "two_sided_with_curvature"
    # In units of 1 / curvature, the best rates of two tasks are 0.12 and 0.16, though for SGD they differ threefold.
    default_learning_rate: ClassVar[float] = 0.1
    rate_range = (2e-3, 3.0)

    def check(self, step: int, slopes: Slopes) -> None:
        if slopes.curvature is None:
            what = f"the method needs the curvature, and the first probe of step {step} has not measured it"
            raise ZorayError(what, advice="give curvature=True to replica.probe for direction 0")

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Divide the slopes by the curvature. The result is zeros before the first finite curvature."""
        averages, history = _unpack(state)
        history = add_loss(history, slopes.loss, slopes.gain)
        averages = _add_curvature(averages, slopes.curvature)
        averages = _add_signal(averages, slopes)
        curvature = _cautious_curvature(averages, slopes)
        share = averages.signal / averages.power if averages.power > 0 else _TYPICAL_SIGNAL
        share = min(max(_MIN_SIGNAL, share), 1.0, _share_within_budget(slopes, curvature, averages.samples))
        divisor = curvature / slopes.directions * (_TYPICAL_SIGNAL / share) / history.factor
        return [slope / divisor if divisor else 0.0 for slope in slopes.values], (*averages, *history)

    def rate_factor(self, gain: float) -> float:
        """Return 1: the coefficients grow with the number of directions."""
        return 1.0

    def step_factor(self, state: State) -> float:
        """Return the factor of the steps, which is halved each time the loss has risen."""
        _, history = _unpack(state)
        return history.factor


def _unpack(state: State) -> tuple[_Averages, LossHistory]:
    """Return the two parts of a state; their defaults if it is empty."""
    border = len(_Averages._fields)
    return _Averages(*state[:border]), LossHistory(*state[border:])


def _add_curvature(averages: _Averages, sample: float | None) -> _Averages:
    """Clip the sample and update the running means. Skip a missing, non-finite or overflowing sample."""
    if sample is None:
        return averages
    if averages.samples >= _UNCLIPPED_SAMPLES and averages.squared_curvature and math.isfinite(sample):
        limit = _CLIP_FACTOR * math.sqrt(averages.squared_curvature / (1 - _BETA**averages.samples))
        sample = max(-limit, min(limit, sample))
    mean = float32(_BETA * averages.curvature + (1 - _BETA) * sample)
    square = float32(_BETA * averages.squared_curvature + (1 - _BETA) * sample * sample)
    if not (math.isfinite(mean) and math.isfinite(square)):
        return averages
    return averages._replace(curvature=mean, squared_curvature=square, samples=min(averages.samples + 1, _MAX_SAMPLES))


def _cautious_curvature(averages: _Averages, slopes: Slopes) -> float:
    """Return the mean plus its standard error, or the floor, times the warmup factor; 0 until a sample is nonzero."""
    if not averages.squared_curvature:
        return 0.0
    bias_correction: float = 1 - _BETA**averages.samples
    effective_samples = bias_correction * (1 + _BETA) / ((1 - _BETA) * (1 + _BETA**averages.samples))
    mean = max(0.0, averages.curvature / bias_correction)
    standard_error = math.sqrt(averages.squared_curvature / bias_correction / effective_samples)
    return max(mean + standard_error, _curvature_floor(slopes)) * (1 + _WARMUP_SAMPLES / averages.samples)


def _curvature_floor(slopes: Slopes) -> float:
    """Return g^2 / loss: twice the least curvature of a parabola that has this slope and stays above 0.

    Samples can be near 0 by chance, or because the softmax is saturated.
    """
    return mean_square(slopes.values) / slopes.loss if slopes.loss > 0 else 0.0


def _share_within_budget(slopes: Slopes, curvature: float, samples: float) -> float:
    """Return the largest share s whose noise, s^2 sum g_k^2 / (2 curvature), fits the budget; inf without a budget."""
    budget = _NOISE_BUDGET * slopes.loss * slopes.gain / (max(0.0, samples + slopes.ahead) + _WARMUP_SAMPLES)
    squares = len(slopes.values) * mean_square(slopes.values)
    if budget > 0 and curvature and squares:
        return math.sqrt(2 * curvature * budget / squares)
    return math.inf


def _add_signal(averages: _Averages, slopes: Slopes) -> _Averages:
    """Add a step to the sums of the slopes' signal and power. Skip one whose noise is unknown, or that overflows."""
    power = mean_square(slopes.values)
    noise = slopes.noise_share * power
    if math.isnan(noise) or power <= 0:
        return averages
    signal_sum = averages.signal
    power_sum = averages.power
    if power_sum <= 0:
        signal_sum = _SIGNAL_PRIOR_STEPS * _TYPICAL_SIGNAL * power
        power_sum = _SIGNAL_PRIOR_STEPS * power
    weight = min(1.0, power_sum / _SIGNAL_PRIOR_STEPS / max(power, noise))
    signal_sum = float32(_SIGNAL_DECAY * signal_sum + weight * (power - noise))
    power_sum = float32(_SIGNAL_DECAY * power_sum + weight * power)
    if not (math.isfinite(signal_sum) and 0 < power_sum < math.inf):
        return averages
    return averages._replace(signal=signal_sum, power=power_sum)


class LossHistory(NamedTuple):
    """What is known of the loss, float32 values.

    Attributes:
        recent: Running mean of the loss.
        lowest: Lowest running mean so far.
        last: Loss of the last step.
        spread: Running mean of half the squared change from step to step: the variance in a step of the first size.
        steps: Number of steps since the start or the last halving.
        changes: Number of changes in `spread`.
        factor: Factor of the steps.
    """

    recent: float = 0.0
    lowest: float = 0.0
    last: float = 0.0
    spread: float = 0.0
    steps: float = 0.0
    changes: float = 0.0
    factor: float = 1.0


def add_loss(history: LossHistory, loss: float, gain: float = 1.0) -> LossHistory:
    """Return the history after a step of `gain` times the first size. A loss too large for float32 is ignored."""
    loss = float32(loss)
    if not math.isfinite(float32(loss * loss)):
        return history
    spread = history.spread
    changes = history.changes
    if history.steps or changes:  # there is a last loss
        spread = float32(_SPREAD_DECAY * spread + (1 - _SPREAD_DECAY) * (loss - history.last) ** 2 / 2 * gain)
        changes = min(changes + 1, _MAX_SAMPLES)
    weight = max(1 - _DECAY, 1 / (history.steps + 1))  # of this loss; a plain mean at first
    recent = float32((1 - weight) * history.recent + weight * loss)
    steps = min(history.steps + 1, _MAX_SAMPLES)
    lowest = min(history.lowest, recent) if steps > _WARMUP_STEPS else recent
    # The variance of the difference between two independent running means.
    variance = spread / (1 - _SPREAD_DECAY**changes) * 2 * weight / (2 - weight) if changes else 0.0
    variance /= min(1.0, gain)  # not less in larger steps: `lowest` may be the luck of smaller ones
    if recent - lowest > max(_STANDARD_ERRORS * math.sqrt(variance), _MIN_RISE * abs(recent)):
        return LossHistory(last=loss, spread=spread, changes=changes, factor=max(history.factor / 2, _MIN_FACTOR))
    return LossHistory(recent, lowest, loss, spread, steps, changes, history.factor)
