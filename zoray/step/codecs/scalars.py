"""The codec of SPSA: each direction's slope (projected gradient) in one byte, with one scale for each pass."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zoray.ledger.commits import float32
from zoray.spsa.methods.base import total
from zoray.spsa.methods.probes import ProbeResult, quantize
from zoray.step.codecs.base import Codec, is_size
from zoray.step.records import NO_SLOPE, PassResult

if TYPE_CHECKING:
    from zoray.model.replica import Replica

_RECORD_BYTES = 109
"""Size of a commit without its coefficients, for the method with the largest state."""


@dataclass(frozen=True)
class ScalarCodec(Codec[list[ProbeResult], list[ProbeResult]]):
    """Quantizes and collects the slopes of SPSA.

    Attributes:
        directions: Number of directions in a step.
        noise_scale: The assumed gradient noise scale: the number of passes whose mean has as much noise as signal.
    """

    directions: int
    noise_scale: float = math.inf

    def encode(self, replica: Replica, step: int, measured: list[ProbeResult]) -> PassResult:
        return PassResult.of(measured)

    def defect(self, result: PassResult, members: range) -> str | None:
        if result.sketches is not None:
            return "the result of a backward pass"
        if len(result.slopes) != len(members):
            return f"{len(result.slopes)} slopes for {len(members)} directions"
        return None if is_size(result.scale) else f"the scale {result.scale}"

    def combine(self, step: int, results: Sequence[PassResult], shares: Sequence[float] = ()) -> list[ProbeResult]:
        if shares:
            passes = len(results) // len(shares)
            results = [mean_pass(results[part::passes], shares) for part in range(passes)]
        probes: list[ProbeResult] = []
        for result in results:
            probes += result.probes(step, len(probes))
        return probes

    def signal_share(self, combined: list[ProbeResult]) -> float:
        """Return the signal's share that `noise_scale` implies.

        It cannot be measured, because each pass has different directions, so their slopes cannot be compared.
        """
        return 1 / (1 + self.noise_scale)

    def commit_bytes(self, weights: int) -> int:
        """Return the size of a commit, which has one byte for each direction."""
        return _RECORD_BYTES + self.directions


def mean_pass(results: Sequence[PassResult], shares: Sequence[float]) -> PassResult:
    """Return the weighted mean of several sites' messages for the same directions.

    If a direction's slope is not finite at one site, its mean is `NO_SLOPE`.
    """

    def weighted(values: Sequence[float]) -> list[float]:
        return [share * value for share, value in zip(shares, values, strict=True)]

    by_direction = zip(*(result.probes(0, 0) for result in results), strict=True)
    slopes = [total(weighted([probe.slope for probe in probes])) for probes in by_direction]
    factors, scale = quantize([slope if math.isfinite(slope) else 0.0 for slope in slopes])
    noises = weighted([result.noise for result in results])
    kept = (factor if math.isfinite(slope) else NO_SLOPE for factor, slope in zip(factors, slopes, strict=True))
    return PassResult(
        slopes=tuple(kept),
        scale=float32(scale),
        loss=float32(total(weighted([result.loss for result in results]))),
        noise=float32(math.sqrt(total([noise * noise for noise in noises]))),
        curvature=float32(total(weighted([result.curvature for result in results]))),
    )
