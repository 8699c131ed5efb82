"""MeZO: plain SGD on slopes (Malladi et al. 2023, arXiv 2305.17333; the estimate is SPSA's, Spall 1992)."""

from __future__ import annotations

from zoray.methods.base import Method, Slopes, State


class Mezo(Method):
    """c_k = g_k. The learning rate depends on the model: MeZO's own are 1e-7 to 1e-6."""

    def coefficients(self, slopes: Slopes, state: State) -> tuple[list[float], State]:
        """Return the slopes themselves."""
        return list(slopes.values), ()
