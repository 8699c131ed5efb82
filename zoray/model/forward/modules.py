"""Modules of any library: replacing their `forward`, and the shapes and exact products of linear layers."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import nn

from zoray.shards.turns import own_attributes


@contextmanager
def zeroed(parameters: Iterable[nn.Parameter]) -> Iterator[None]:
    """Let resident parameters be 0 during the block. Their own values are not written."""
    values = {parameter: parameter.data for parameter in parameters}
    try:
        for parameter in values:
            parameter.data = torch.zeros_like(parameter)
        yield
    finally:
        for parameter, value in values.items():
            parameter.data = value


def replaced_forwards(forwards: Mapping[nn.Module, Callable[..., Any]]) -> AbstractContextManager[None]:
    """Give modules another `forward` for the time of the block."""
    return own_attributes([(module, "forward", forward) for module, forward in forwards.items()])


def is_conv1d(module: nn.Module) -> bool:
    """Return whether a module is GPT-2's `Conv1D`: a linear layer whose weight is stored (in, out)."""
    library = sys.modules.get("transformers.pytorch_utils")  # without transformers there is none
    return library is not None and type(module).forward is library.Conv1D.forward


def is_linear(module: nn.Module) -> bool:
    """Return whether a module computes x W^T + bias and nothing else."""
    return "forward" not in module.__dict__ and (type(module).forward is nn.Linear.forward or is_conv1d(module))


def linear_weight(module: Any) -> torch.Tensor:
    """Return a linear layer's weight as (out, in), detached: a weight store may empty the parameter itself."""
    weight: torch.Tensor = module._parameters["weight"].detach()
    return weight.t() if is_conv1d(module) else weight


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
    is_linear = hasattr(module, "in_features") and hasattr(module, "out_features")  # ESM has a module with the first
    return (module.out_features, module.in_features) if is_linear else None
