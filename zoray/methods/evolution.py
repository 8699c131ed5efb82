"""Evolution strategies as they tune language models on rewards (Qiu et al. 2025, arXiv 2509.24372).

Rewards can have any scale, so the slopes are normalized: the length of a step does not depend on how much the rewards
differ.
"""

from __future__ import annotations

import math

from zoray.methods.base import Method, Slopes, State, mean_square


class Evolution(Method):
    """c_k = g_k / root mean square of g."""

    default_learning_rate = 2e-3

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Divide the slopes by their root mean square. The result is zeros if no direction makes a difference."""
        size = math.sqrt(mean_square(slopes.values))
        return [slope / size if size else 0.0 for slope in slopes.values], ()
