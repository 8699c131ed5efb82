"""The last step of a linear layer's sketch: sketch += left^T right, of two matrices with a row for each token."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

import torch

_PENDING_BYTES = 64 << 20
"""Flush once the queued factors exceed this many bytes."""


class _Term(NamedTuple):
    sketch: torch.Tensor
    left: torch.Tensor
    right: torch.Tensor


class Products:
    """Adds such products to sketches, in float32.

    Args:
        batched: says whether to collect products of equal shape, and compute them together. Each is so small that a GPU
            takes longer to launch its kernels than to run them.
    """

    def __init__(self, batched: bool) -> None:
        self._batched = batched
        self._pending: dict[str, _Term] = {}
        self._pending_bytes = 0

    def add(self, name: str, sketch: torch.Tensor, left: torch.Tensor, right: torch.Tensor) -> None:
        """Add left^T right to a part of the sketch of the parameter `name`, at the latest in `flush`."""
        if not self._batched:
            sketch.addmm_(left.float().t(), right.float())
            return
        if name in self._pending or self._pending_bytes > _PENDING_BYTES:  # one kernel cannot add to a sketch twice
            self.flush()
        self._pending[name] = _Term(sketch, left, right)
        self._pending_bytes += left.nbytes + right.nbytes

    def flush(self) -> None:
        """Compute all that is pending."""
        by_shape = defaultdict(list)
        for term in self._pending.values():
            by_shape[term.left.shape, term.right.shape].append(term)
        for terms in by_shape.values():
            lefts = torch.stack([term.left for term in terms]).float()
            rights = torch.stack([term.right for term in terms]).float()
            torch._foreach_add_([term.sketch for term in terms], torch.bmm(lefts.transpose(1, 2), rights).unbind())
        self._pending = {}
        self._pending_bytes = 0
