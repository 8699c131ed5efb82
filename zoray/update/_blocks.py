"""All trained weights as one matrix (blocks, 128), so that an optimizer takes a few kernels whatever their number."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import numpy.typing as npt
import torch

from zoray.directions.layout import Layout, ParamSpec
from zoray.ledger.commits import SLOPE_BLOCK
from zoray.methods._slope_codec import Array, Arrays
from zoray.update.reference import Shard


class Blocks(Arrays):
    """Says where each parameter lies in such a matrix, and gives the codec the operations of torch.

    A parameter begins a new block, and its last one is filled with zeros: rounding noise spreads over a block, and the
    gradients of two parameters can differ by many orders of magnitude.
    """

    library = torch

    def __init__(self, layout: Layout, device: torch.device) -> None:
        self.device = device
        self._specs = layout.specs
        self._counts = [math.ceil(spec.numel / SLOPE_BLOCK) for spec in layout.specs]
        firsts = accumulate(self._counts, initial=0)
        self._starts = {spec.name: first * SLOPE_BLOCK for spec, first in zip(layout.specs, firsts, strict=False)}

    def zeros(self) -> torch.Tensor:
        """Return a float32 matrix of zeros."""
        return torch.zeros(sum(self._counts), SLOPE_BLOCK, device=self.device)

    def mask(self, chosen: Callable[[ParamSpec], bool]) -> torch.Tensor:
        """Return which blocks belong to the chosen parameters, shape (blocks, 1)."""
        flags = torch.tensor([chosen(spec) for spec in self._specs])
        return flags.repeat_interleave(torch.tensor(self._counts))[:, None].to(self.device)

    def views(self, matrix: torch.Tensor, shards: Sequence[Shard]) -> list[torch.Tensor]:
        """Return the part of a matrix that belongs to each shard."""
        flat = matrix.view(-1)
        return [flat.narrow(0, self._starts[shard.spec.name] + shard.start, shard.values.numel()) for shard in shards]

    def padded(self, flat: torch.Tensor) -> torch.Tensor:
        """Return the matrix for the values of all parameters, given one after the other. It may be a view of them."""
        if len(flat) == sum(self._counts) * SLOPE_BLOCK:
            return flat.view(-1, SLOPE_BLOCK).to(self.device)
        parts = torch.split(flat, [spec.numel for spec in self._specs])
        matrix = self.zeros()
        torch._foreach_copy_(self.views(matrix, list(map(Shard, self._specs, parts))), parts)
        return matrix

    def put(self, array: npt.NDArray[Any]) -> Array:
        """Copy an array to the device."""
        return torch.from_numpy(array.copy()).to(self.device)

    def look_up(self, table: npt.NDArray[Any], indices: Array) -> Array:
        """Return the rows of a table at flat uint8 indices."""
        if self.device.type == "cpu":  # NumPy is several times faster for rows this short
            return torch.from_numpy(super().look_up(table, indices.numpy()))
        return self.put(table).index_select(0, indices.int())

    def to_bytes(self, values: Array) -> bytes:
        """Copy a tensor's bytes to the host."""
        return super().to_bytes(values.cpu().numpy())
