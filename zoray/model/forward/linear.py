"""The product of a frozen linear layer, in the form that is fastest on this CPU.

The choice depends on shapes and on the kind of CPU alone. Timing the forms would make the ledger depend on chance.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from zoray.model.forward.modules import is_linear, linear_shape, linear_weight

SMALL_MATRIX = 1 << 16
"""Number of weights below which another form takes longer to set up than it saves."""

_LARGE_MATRIX = 1 << 21
"""Number of weights from which oneDNN is faster than MKL on most CPUs: those of a model of 1B or more."""

_MANY_ROWS = 256
"""Number of rows from which oneDNN is faster with any matrix on AMD's CPUs without AVX-512, by up to a tenth."""

FEW_ROWS = 32
"""Number of rows up to which a product is bound by reading the weights, as in sampling."""


def linear(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
    """Return x W^T + bias, for x of shape (rows, in)."""
    rows = x.shape[0]
    if not _has_a_choice(x, weight):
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


def add_linear(outputs: torch.Tensor, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    """Add x W^T to the outputs (rows, out), in place, and return them."""
    if _has_a_choice(x, weight) and _prefers_onednn(len(x), weight):
        return outputs.add_(linear(x, weight))
    return outputs.addmm_(x, weight.t())


def linear_forwards(model: nn.Module) -> dict[nn.Module, Callable[..., Any]]:
    """Return a forward without gradients for each plain linear layer that `linear` may compute faster on a CPU."""
    layers: list[Any] = [layer for layer in model.modules() if is_linear(layer)]
    return {
        layer: partial(_forward, layer)
        for layer in layers
        if layer._parameters.get("weight") is not None
        and layer.weight.dtype == torch.float32
        and math.prod(linear_shape(layer) or (0,)) >= SMALL_MATRIX
    }


def copied_forward(weight: torch.Tensor, bias: torch.Tensor | None) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return a layer's forward for a weight of its own. In oneDNN's layout, few rows take a third less time."""
    if _has_a_choice(weight, weight) and _prefers_onednn(1, weight):
        packed = torch.ops.mkldnn._reorder_linear_weight(weight.contiguous(), FEW_ROWS)
        product = torch.ops.mkldnn._linear_pointwise.default
        return lambda x: product(x.contiguous(), packed, bias, "none", [], "")
    return lambda x: linear(x.reshape(-1, x.shape[-1]), weight, bias).view(*x.shape[:-1], len(weight))


def _forward(layer: Any, input: torch.Tensor) -> torch.Tensor:  # the name is nn.Linear's
    outputs = linear(input.reshape(-1, input.shape[-1]), linear_weight(layer), layer._parameters.get("bias"))
    return outputs.view(*input.shape[:-1], outputs.shape[1])


def _has_a_choice(x: torch.Tensor, weight: torch.Tensor) -> bool:
    return bool(len(x) and x.is_cpu and x.dtype == torch.float32 and weight.numel() >= SMALL_MATRIX)


def _prefers_onednn(rows: int, weight: torch.Tensor) -> bool:
    """Return whether oneDNN beats MKL, torch's choice for float32. On AMD's CPUs, MKL does not use AVX-512."""
    if not _has_onednn():
        return False
    if not _is_amd():
        return _has_avx512() and rows > FEW_ROWS and weight.numel() >= _LARGE_MATRIX
    is_large = rows >= _MANY_ROWS or (rows > 2 and weight.numel() >= _LARGE_MATRIX)
    return _has_avx512() or (is_large and weight.is_contiguous())


@cache
def _is_amd() -> bool:
    return "AMD" in str(torch.cpu.get_capabilities().get("cpu_name"))


@cache
def _has_onednn() -> bool:
    return hasattr(torch.ops.mkldnn, "_linear_pointwise")


@cache
def _has_avx512() -> bool:
    return torch.backends.cpu.get_cpu_capability() == "AVX512"
