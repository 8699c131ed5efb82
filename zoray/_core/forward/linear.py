"""The product of a frozen linear layer, in the form that is fastest on this CPU.

The choice depends on shapes and on the kind of CPU alone. Timing the forms would make the ledger depend on chance.
"""

from __future__ import annotations

from functools import cache

import torch
from torch.nn import functional

SMALL_MATRIX = 1 << 16
"""Number of weights below which another form takes longer to set up than it saves."""

_LARGE_MATRIX = 1 << 21
"""Number of weights from which oneDNN is faster than MKL on most CPUs: those of a model of 1B or more."""

FEW_ROWS = 32
"""Number of rows up to which a product is bound by reading the weights, as in sampling."""


def linear(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
    """Return x W^T + bias, for x of shape (rows, in)."""
    rows = x.shape[0]
    if not (rows and x.is_cpu and x.dtype == torch.float32 and weight.numel() >= SMALL_MATRIX):
        return functional.linear(x, weight, bias)
    if _prefers_onednn(rows, weight):
        product: torch.Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, bias, "none", [], "")
        return product
    if 2 < rows <= FEW_ROWS and weight.is_contiguous() and torch._C.has_mkl and not _is_amd():
        # With the weights on the left, MKL reads them where they are, and does not copy them into blocks first.
        # On AMD's CPUs that takes twice as long.
        product = torch.mm(weight, x.t().contiguous()).t().contiguous()
        return product if bias is None else product.add_(bias)
    return functional.linear(x, weight, bias)


def _prefers_onednn(rows: int, weight: torch.Tensor) -> bool:
    """Return whether oneDNN beats MKL, torch's choice for float32. On AMD's CPUs, MKL does not use AVX-512."""
    if not _has_onednn():
        return False
    if not _is_amd():
        return _has_avx512() and rows > FEW_ROWS and weight.numel() >= _LARGE_MATRIX
    return _has_avx512() or (rows > 2 and weight.numel() >= _LARGE_MATRIX and weight.is_contiguous())


@cache
def _is_amd() -> bool:
    return "AMD" in str(torch.cpu.get_capabilities().get("cpu_name"))


@cache
def _has_onednn() -> bool:
    return hasattr(torch.ops.mkldnn, "_linear_pointwise")


@cache
def _has_avx512() -> bool:
    return torch.backends.cpu.get_cpu_capability() == "AVX512"
