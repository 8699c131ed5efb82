"""FZOO: one-sided slopes on one batch, divided by their standard deviation (Dang et al. 2025, arXiv 2506.09034).

K directions take K + 1 losses in place of 2 K. Steps are long where the losses of a step are alike, and short where
they differ much, which the paper shows to be close to normalized SGD.
"""

from __future__ import annotations

import math

from zoray.methods.base import Method, Slopes, State, mean, total


class Fzoo(Method):
    """c_k = g_k / standard deviation of g. Measured best learning rates: 0.003 to 0.016."""

    estimator = "one_sided"
    min_directions = 2

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Divide the slopes by their standard deviation. The result is zeros if all are equal."""
        center = mean(slopes.values)
        squares = total([(slope - center) ** 2 for slope in slopes.values])
        deviation = math.sqrt(squares / max(1, len(slopes.values) - 1))
        return [slope / deviation if deviation else 0.0 for slope in slopes.values], ()
