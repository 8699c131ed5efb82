"""Halves the steps of a run whose loss rises by more than chance.

Curvature and noise are measured on a few rows. Where slopes are nearly all noise, steps can be ten times too long for
a while, and longer steps make the slopes larger. Only the loss shows that. Of 60 simulated runs of 8,000 steps with a
constant loss, none was slowed down.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from zoray.ledger.commits import float32

_DECAY = 0.95
"""Decay of the running mean of the loss, which covers about 40 steps."""

_SPREAD_DECAY = 0.998

_WARMUP_STEPS = 20
"""Steps before a rise counts, at the start and after each halving."""

_STANDARD_ERRORS = 7.0
"""A rise must exceed so many standard errors. 4 would slow two thirds of healthy runs; 7 slowed none of 135."""

_MIN_RISE = 1e-3
"""It must also exceed this share of the loss."""

_MIN_FACTOR = 2.0**-10

_MAX_COUNT = 1 << 20
"""Counts stop here, so that they stay exact as float32 values."""


class LossHistory(NamedTuple):
    """What is known of the loss, float32 values.

    Attributes:
        recent: is the running mean of the loss.
        lowest: is the lowest running mean so far.
        last: is the loss of the last step.
        spread: is the running mean of half the squared change from step to step: the variance within a step.
        steps: counts the steps since the start or the last halving.
        changes: counts the changes counted in `spread`.
        factor: is what steps are multiplied with.
    """

    recent: float = 0.0
    lowest: float = 0.0
    last: float = 0.0
    spread: float = 0.0
    steps: float = 0.0
    changes: float = 0.0
    factor: float = 1.0


def add_loss(history: LossHistory, loss: float) -> LossHistory:
    """Return the state after a step with this mean loss; one that is too large for float32 is ignored."""
    loss = float32(loss)
    if not math.isfinite(float32(loss * loss)):
        return history
    spread = history.spread
    changes = history.changes
    if history.steps or changes:  # there is a last loss
        spread = float32(_SPREAD_DECAY * spread + (1 - _SPREAD_DECAY) * (loss - history.last) ** 2 / 2)
        changes = min(changes + 1, _MAX_COUNT)
    weight = max(1 - _DECAY, 1 / (history.steps + 1))  # of this loss; a plain mean at first
    recent = float32((1 - weight) * history.recent + weight * loss)
    steps = min(history.steps + 1, _MAX_COUNT)
    lowest = min(history.lowest, recent) if steps > _WARMUP_STEPS else recent
    # The variance of the difference between two independent running means.
    variance = spread / (1 - _SPREAD_DECAY**changes) * 2 * weight / (2 - weight) if changes else 0.0
    if recent - lowest > max(_STANDARD_ERRORS * math.sqrt(variance), _MIN_RISE * abs(recent)):
        return LossHistory(last=loss, spread=spread, changes=changes, factor=max(history.factor / 2, _MIN_FACTOR))
    return LossHistory(recent, lowest, loss, spread, steps, changes, history.factor)
