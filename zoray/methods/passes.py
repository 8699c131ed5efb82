"""The result of a pass, as a replica sends it: a byte or less for each slope."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import compress

from zoray.ledger.commits import float32
from zoray.methods.base import mean, mean_square
from zoray.methods.step import ProbeResult, quantize

NO_SLOPE = -128
"""Stands for a slope that is not finite."""


@dataclass(frozen=True, slots=True)
class PassSketches:
    """The sketches of the gradient of a batch's summed loss.

    Attributes:
        targets: says how many losses were summed. 0 if the loss or the gradient is not finite; the rest is then empty.
        scales: has a float32 for each trained parameter.
        slopes: are int8, in units of their parameter's scale, one sketch after the other. A pass whose gradient is
            zero has neither scales nor slopes.

    With an optimizer on the replicas, `scales` and `slopes` are those of `RoundedSlopes`, for the mean loss.
    """

    targets: int
    scales: bytes = field(repr=False)
    slopes: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class PassResult:
    """Result of a pass; numbers that are unknown are NaN.

    Attributes:
        slopes: has a byte for each direction, in units of `scale`, or `NO_SLOPE` if its loss is not finite.
        scale: is the RMS of the gradient in a pass that sends rounded slopes.
        noise: is the root of the mean square of the directions' noise (see `ProbeResult`).
        loss: is the mean of the directions' finite losses.
        curvature: is measured along the first direction.
        apply_seconds, probe_seconds: say how long applying commits and the pass itself took.
        sketches: holds the result of a backward pass.
        statistics: describe a reward task's completions (`zoray._statistics`), or hold a private run's epsilon.
            They do not change the commit.
    """

    slopes: tuple[int, ...]
    scale: float
    loss: float
    noise: float = math.nan
    curvature: float = math.nan
    apply_seconds: float = 0.0
    probe_seconds: float = 0.0
    sketches: PassSketches | None = None
    statistics: tuple[float, ...] = ()

    @staticmethod
    def of(results: Sequence[ProbeResult], apply_seconds: float = 0.0, probe_seconds: float = 0.0) -> PassResult:
        """Return what a replica sends of the results of a pass."""
        is_finite = [math.isfinite(probe.slope) and math.isfinite(probe.loss) for probe in results]
        finite = list(compress(results, is_finite))
        factors, scale = quantize([probe.slope for probe in finite])
        remaining = iter(factors)
        slopes = tuple(next(remaining) if has_slope else NO_SLOPE for has_slope in is_finite)
        loss = float32(mean([probe.loss for probe in finite])) if finite else math.nan
        noises = [probe.noise for probe in finite if probe.noise is not None and math.isfinite(probe.noise)]
        noise = float32(math.sqrt(mean_square(noises))) if noises and len(noises) == len(finite) else math.nan
        curvature = math.nan if results[0].curvature is None else results[0].curvature
        return PassResult(slopes, float32(scale), loss, noise, curvature, apply_seconds, probe_seconds)

    def probes(self, step: int, first: int) -> list[ProbeResult]:
        """Return what the coordinator knows of the results of directions `first`, `first` + 1, ... of `step`."""
        slopes = [math.nan if factor == NO_SLOPE else float32(factor * self.scale) for factor in self.slopes]
        return [
            ProbeResult(step, first + k, slope, self.loss, self.noise, self.curvature) for k, slope in enumerate(slopes)
        ]


NOT_FINITE = PassResult((), 0.0, math.nan, sketches=PassSketches(0, b"", b""))
"""This is the result of a backward pass whose loss or gradient is not finite."""
