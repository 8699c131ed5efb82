"""Linear layers of any kind: their shape, and a product with the same bits on any machine."""

from __future__ import annotations

from typing import Any

import torch

from zoray._core.forward.modules import is_conv1d


def ordered_product(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    """Return left @ right, added up term by term. BLAS chooses its order and its fused multiply-adds by the CPU."""
    total = left.new_zeros(len(left), right.shape[1])
    for column, row in zip(left.t(), right, strict=True):
        total += torch.outer(column, row)
    return total


def linear_shape(module: Any) -> tuple[int, int] | None:
    """Return the shape (out, in) of a linear layer, quantized or not, or None for other modules."""
    if is_conv1d(module):
        return module.nf, module.nx
    return (module.out_features, module.in_features) if hasattr(module, "in_features") else None
