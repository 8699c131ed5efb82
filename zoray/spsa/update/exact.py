"""Operations for optimizers that give the same bits on every machine, where torch's own do not.

All replicas must compute the same bits. These operations of torch are safe: `+`, `-` and `*`, `/` by a tensor, `abs`,
`sign`, `clamp` and `where`. These are not: fused ones such as `lerp`, `addcmul` and `add(alpha=)`, sums, `/` by a
Python number, `sqrt` and `pow`.

Example:
    >>> gradient = torch.full((2, 128), 0.5)  # two blocks, as `SlopeOptimizer.direction` gets them
    >>> zoray.exact.norm(gradient)
    8.0
    >>> zoray.exact.sqrt(zoray.exact.block_means(gradient * gradient)).tolist()  # the RMS of each block
    [[0.5], [0.5]]
    >>> zoray.exact.power(0.5, 3)
    0.125
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:  # the coordinator has no torch, and needs `row_sums`
    import torch


_NORM_BLOCKS = 1 << 15
"""Blocks that `norm` squares at a time, which bounds its memory."""


def row_sums[Array: (torch.Tensor, npt.NDArray[np.float32])](values: Array) -> Array:
    """Return the sum of each row, (rows, 2^k) -> (rows, 1). Unlike `sum`, it adds in one order on every device."""
    while half := values.shape[1] // 2:
        values = values[:, :half] + values[:, half:]
    return values


def sqrt(values: torch.Tensor) -> torch.Tensor:
    """Return the correctly rounded square roots. On CPUs, a fifth of torch's own are one bit off."""
    import torch

    return torch.from_numpy(np.sqrt(values.numpy())) if values.device.type == "cpu" else values.sqrt()


def block_means(blocks: torch.Tensor) -> torch.Tensor:
    """Return the mean of each block, (blocks, 128) -> (blocks, 1)."""
    return row_sums(blocks) * (1 / blocks.shape[1])


def norm(blocks: torch.Tensor) -> float:
    """Return the Euclidean norm of all values of a tensor (blocks, 128)."""
    import torch
    from torch.nn import functional

    parts = torch.split(blocks, _NORM_BLOCKS)
    squares = torch.cat([row_sums(part * part) for part in parts]).double().view(1, -1)
    to_power_of_two = (1 << len(blocks).bit_length()) - len(blocks)
    return math.sqrt(float(row_sums(functional.pad(squares, (0, to_power_of_two)))))


def power(base: float, exponent: int) -> float:
    """Return base ** exponent by squaring. The result of `**` depends on the C library."""
    result = 1.0
    for digit in f"{exponent:b}":
        result = result * result * (base if digit == "1" else 1.0)
    return result
