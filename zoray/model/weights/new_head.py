"""The output layer of a classifier's new head: the weights that the seed gives it, and those that a run starts from.

A model is loaded with the seeded weights, and all checks of a replica use them. Behind a head of zeros, a faulty
forward would have the same loss as a right one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import nn

from zoray.shards.base import WeightStore, is_partitioned, write_own_part

_ATTRIBUTE = "zoray_new_head"


@dataclass
class _Weights:
    """Whole matrices (classes, width) on the CPU, of which a shard may hold only a part."""

    seeded: torch.Tensor
    first: torch.Tensor | None = None
    rows: int = 0


def mark_as_new(layer: nn.Module, seeded: torch.Tensor) -> None:
    """Record that an output layer has its weights from the seed. The copy that `peft` trains inherits the mark."""
    vars(layer)[_ATTRIBUTE] = _Weights(seeded)


def mark_as_trained(layer: nn.Module) -> None:
    """Record that a layer has got the weights of an adapter, which a run must keep."""
    if _ATTRIBUTE in vars(layer):
        vars(layer)[_ATTRIBUTE] = None


def new_head(model: nn.Module) -> nn.Linear | None:
    """Return the output layer that the model runs, if its weights are new."""
    marked = [module for module in model.modules() if _ATTRIBUTE in vars(module)]
    layer = marked[-1] if marked else None
    return layer if isinstance(layer, nn.Linear) and vars(layer)[_ATTRIBUTE] else None


def fitted_rows(layer: nn.Linear) -> int | None:
    """Return the `rows` of `start_at`, or None if a `new_head` keeps its seeded weights."""
    weights = vars(layer)[_ATTRIBUTE]
    return None if weights.first is None else weights.rows


def start_at(layer: nn.Linear, weight: torch.Tensor | None = None, rows: int = 0) -> None:
    """Give a `new_head` the weights of step 0, which were fitted to a number of rows. By default they are zeros."""
    weights = vars(layer)[_ATTRIBUTE]
    weights.rows = rows
    weights.first = torch.zeros_like(weights.seeded) if weight is None else weight
    _write(layer.weight, weights.first)


@contextmanager
def with_seeded_head(model: nn.Module, store: WeightStore) -> Iterator[None]:
    """Let a replica at step 0 have the head that its model was loaded with, during the block."""
    layer = new_head(model)
    if layer is None or (weights := vars(layer)[_ATTRIBUTE]).first is None:
        yield
        return
    store.free_copies()
    _write(layer.weight, weights.seeded)
    try:
        yield
    finally:
        store.free_copies()
        _write(layer.weight, weights.first)


def _write(parameter: torch.Tensor, values: torch.Tensor) -> None:
    write_own_part(parameter, values)
    if is_partitioned(parameter) and parameter.shape == values.shape:  # ZeRO-3 keeps a frozen head gathered
        parameter.data.copy_(values)
