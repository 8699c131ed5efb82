"""Compares the update kernels with the CPU's bits, before they touch a model. Importing this module takes Triton."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import torch

from zoray._core.directions import Directions, ParamSpec, make_layout
from zoray._core.ledger.commits import SketchUpdate, float32, make_commit
from zoray._core.update.gpu import CommitsOnGpu, SketchesOnGpu, TermsOnGpu
from zoray._core.update.reference import Shard, Terms, apply_with_torch
from zoray._core.update.sketched import SketchedCommits

_SHAPE = (96, 192)
_ETAS = (float32(1.2345e-5), float32(1.7e-41))
"""A normal and a subnormal float32."""

_DECAY = float32(0.999)

_RANKS = ((80, 16), (16, 40))
"""With 80 rows of large entries, A C has integers above 2,048, which float16 does not hold. With 16 it has none."""


def gives_the_same_bits(device: torch.device, dtype: torch.dtype, sketched: bool = False) -> bool:
    """Return whether the kernel for directions, or that for sketches, agrees with the CPU."""
    directions = Directions(make_layout({"weight": torch.zeros(_SHAPE, dtype=dtype)}), 0)
    (spec,) = directions.layout.specs
    check = _sketches_agree if sketched else _directions_agree
    return all(check(directions, spec, eta, device) for eta in _ETAS)


def _directions_agree(directions: Directions, spec: ParamSpec, eta: float, device: torch.device) -> bool:
    for coefficients in ([93], range(-20, 21)):
        terms = Terms(directions, [make_commit(0, eta, _DECAY, 1.0, coefficients, bytes(32))])
        if not _agree(spec, partial(apply_with_torch, terms), TermsOnGpu(terms, device), device):
            return False
    return True


def _sketches_agree(directions: Directions, spec: ParamSpec, eta: float, device: torch.device) -> bool:
    for left_rank, right_rank in _RANKS:
        entries = (127 - np.arange(left_rank * right_rank) % 7).astype(np.int8)
        update = SketchUpdate(((left_rank, right_rank),), (eta,), entries.tobytes())
        commits = SketchedCommits(directions, [make_commit(0, 0.0, _DECAY, 1.0, (), bytes(32), sketches=update)])
        if not _agree(spec, commits.apply, SketchesOnGpu(commits, device), device):
            return False
    return True


def _agree(spec: ParamSpec, on_cpu: Callable[[Shard], None], on_gpu: CommitsOnGpu, device: torch.device) -> bool:
    """Return whether the kernel agrees with the CPU.

    The weights start as nearly eta * S, so a product that is not rounded by itself shows in the difference.
    """
    expected = torch.zeros(spec.numel, dtype=getattr(torch, spec.dtype))
    on_cpu(Shard(spec, expected))
    actual = expected.neg_().to(device, copy=True)
    on_cpu(Shard(spec, expected))
    on_gpu.apply([Shard(spec, actual)])
    return torch.equal(actual.cpu().view(torch.uint8), expected.view(torch.uint8))
