"""Rounds the sketches of a pass to bytes."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from zoray.backward.taps import Taps
from zoray.ledger.commits import COEFFICIENT_LIMIT, Ranks
from zoray.methods.passes import PassSketches


def rounded_sketches(taps: Taps, ranks: Sequence[Ranks], targets: int) -> PassSketches | None:
    """Return the sketches as int8, with a scale for each parameter; None if one of them is not finite."""
    sketches = torch.split(taps.sketches.cpu(), [tap.sketch.numel() for tap in taps.values()])
    scales = torch.stack([sketch.abs().max() for sketch in sketches]) / COEFFICIENT_LIMIT
    if not scales.isfinite().all():
        return None
    # A denormal scale would be inexact, and a slope could exceed 127.
    scales = scales.clamp(min=torch.finfo(torch.float32).tiny)
    slopes = torch.cat([sketch / scale for sketch, scale in zip(sketches, scales, strict=True)])
    all_scales = torch.zeros(len(ranks))
    all_scales[[all(pair) for pair in ranks]] = scales
    packed = slopes.round().to(torch.int8).numpy().tobytes()
    return PassSketches(targets, all_scales.numpy().astype("<f4").tobytes(), packed)
