"""The product of a frozen linear layer, in the form that is fastest on this CPU.

The choice depends on shapes and on the kind of CPU alone. Timing the forms would make the ledger depend on chance.
"""

from __future__ import annotations

from functools import cache

import torch
from torch.nn import functional

SMALL_MATRIX = 1 << 16
"""Number of weights below which another form takes longer to set up than it saves."""

FEW_ROWS = 32
"""Number of rows up to which a product is bound by reading the weights, as in sampling."""


def linear(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
    """Return x W^T + bias, for x of shape (rows, in)."""
    rows = x.shape[0]
    if not (rows and x.is_cpu and x.dtype == torch.float32 and weight.numel() >= SMALL_MATRIX):
        return functional.linear(x, weight, bias)
    if _prefers_onednn():
        product: torch.Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, bias, "none", [], "")
        return product
    if 2 < rows <= FEW_ROWS and weight.is_contiguous() and torch._C.has_mkl:
        # With the weights on the left, MKL reads them where they are, and does not copy them into blocks first.
        product = torch.mm(weight, x.t().contiguous()).t().contiguous()
        return product if bias is None else product.add_(bias)
    return functional.linear(x, weight, bias)


@cache
def _prefers_onednn() -> bool:
    """Return whether this is an AMD CPU with AVX-512, which MKL, torch's choice for float32, leaves unused."""
    has_onednn = hasattr(torch.ops.mkldnn, "_linear_pointwise")
    is_amd = "AMD" in str(torch.cpu.get_capabilities().get("cpu_name"))
    return has_onednn and is_amd and torch.backends.cpu.get_cpu_capability() == "AVX512"
