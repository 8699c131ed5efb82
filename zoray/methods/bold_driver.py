"""The bold driver: descent whose steps grow while the loss falls (Vogl et al. 1988, Battiti 1989).

It needs steps that all measure the loss on the same examples, as those of `trainable: head` do. `curvature`
does not suit a linear probe: along one direction, the curvature can be 1,000 times too small.
"""

from __future__ import annotations

from zoray.ledger.commits import float32
from zoray.methods.base import Method, Slopes, State

_FASTER = 1.1
"""Runs end alike from any first rate between 0.1 and 2. Growing by 1.5 is unstable on TREC."""

_SLOWER = 0.5


class BoldDriver(Method):
    """c_k = factor * g_k. The factor starts at 1, and halves when the loss has risen."""

    repeats_batches = True
    default_learning_rate = 1.0

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Return the slopes times the factor."""
        loss = float32(slopes.loss)  # as the state keeps it, so that an equal loss has not risen
        factor, last_loss = state or (float32(1 / _FASTER), loss)
        if any(slopes.values):  # otherwise the factor would grow without end where nothing moves
            factor = float32(factor * (_FASTER if loss <= last_loss else _SLOWER))
        return [factor * slope for slope in slopes.values], (factor, loss)
