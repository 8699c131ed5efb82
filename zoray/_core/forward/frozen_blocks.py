"""Blocks below the first trained layer give the same output at every point, so they compute each example once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_map_only

from zoray._core.forward.rows import RowsUnclear

Forward = Callable[..., Any]


def deduplicating_forwards(blocks: Sequence[nn.Module], sources: torch.Tensor) -> dict[nn.Module, Forward]:
    """Return a forward for each block that computes only the distinct rows, and copies the outputs to their repeats.

    Args:
        blocks: `zoray._core.forward.rows.find_rows` must have accepted their calls.
        sources: gives for each row the index of the first row with the same inputs.
    """
    distinct, copies = torch.unique(sources, return_inverse=True)
    return selecting_forwards(blocks, distinct, copies) if len(distinct) < len(copies) else {}


def selecting_forwards(
    blocks: Sequence[nn.Module], selected: torch.Tensor, restored: torch.Tensor
) -> dict[nn.Module, Forward]:
    """Return a forward for each block that computes `block(inputs[selected])[restored]`."""

    def run(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        args, kwargs = tree_map_only(torch.Tensor, partial(_select, selected, len(restored)), (args, kwargs))
        return tree_map_only(torch.Tensor, partial(_select, restored, len(selected)), forward(*args, **kwargs))

    return {block: partial(run, block.forward) for block in blocks}


def _select(index: torch.Tensor, rows: int, tensor: torch.Tensor) -> torch.Tensor:
    """Return some of a tensor's rows, or the tensor itself if all rows share it."""
    if len(tensor) % rows == 0:
        return torch.unflatten(tensor, 0, (rows, -1))[index].flatten(0, 1)
    if len(tensor) > 1:
        raise RowsUnclear(f"a frozen block has a tensor of shape {tuple(tensor.shape)} for {rows} rows")
    return tensor
