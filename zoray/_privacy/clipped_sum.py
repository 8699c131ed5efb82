"""The Gaussian mechanism, on integers: no rounding lets one example change what the others add."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

import torch

from zoray._privacy.randomness import Secret

RADIUS = 1 << 22
"""The clip is so many units of the public grid."""

_MARGIN = 0.995
"""It covers float32's rounding: of the clip, and of the other examples that share a backward pass."""


def clipped_sum(vectors: Iterable[torch.Tensor], size: int, clip: float) -> torch.Tensor:
    """Add the rows of float32 matrices (examples, size) on the grid. None adds more than `RADIUS` in norm.

    A row that is not finite adds nothing. The result is int64, on the CPU.
    """
    total = torch.zeros(size, dtype=torch.int64)
    for matrix in vectors:
        total = total.to(matrix.device)
        for vector in matrix:
            norm = torch.linalg.vector_norm(vector, dtype=torch.float64)
            if norm.isfinite():
                total += (vector * (_MARGIN * RADIUS / max(clip, float(norm)))).int()  # rounds toward zero
    return total.cpu()


def noised_sum(
    vectors: Iterable[torch.Tensor], size: int, clip: float, multiplier: float, secret: Secret
) -> torch.Tensor:
    """Return a `clipped_sum` plus noise of `multiplier` clips, as float32 in the vectors' own units.

    A thread draws the noise while the vectors are computed: for millions of weights it takes seconds.
    """
    with ThreadPoolExecutor(1, "noise") as thread:
        noise = thread.submit(secret.gaussian, size, multiplier * RADIUS)
        total = clipped_sum(vectors, size, clip)
    return (total + torch.from_numpy(noise.result())).float() * (clip / RADIUS)
