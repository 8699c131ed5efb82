"""Operations for optimizers, in place of those of torch whose last bits depend on the machine.

Replicas must compute the same bits. These operations of torch do: `+`, `-` and `*`, `/` by a tensor, `abs`, `sign`,
`clamp` and `where`. These do not: fused ones such as `lerp`, `addcmul` and `add(alpha=)`, sums, `/` by a Python number,
`sqrt` and `pow`.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch.nn import functional

from zoray.methods._slope_codec import row_sums


def sqrt(values: torch.Tensor) -> torch.Tensor:
    """Return the correctly rounded square roots. On CPUs, a fifth of torch's own are one bit off."""
    return torch.from_numpy(np.sqrt(values.numpy())) if values.device.type == "cpu" else values.sqrt()


def block_means(blocks: torch.Tensor) -> torch.Tensor:
    """Return the mean of each block, (blocks, 128) -> (blocks, 1)."""
    sums: torch.Tensor = row_sums(blocks)
    return sums * (1 / blocks.shape[1])


def norm(blocks: torch.Tensor) -> float:
    """Return the Euclidean norm of all values of (blocks, 128)."""
    squares = row_sums(blocks * blocks).double().view(1, -1)
    to_power_of_two = (1 << len(blocks).bit_length()) - len(blocks)
    return math.sqrt(float(row_sums(functional.pad(squares, (0, to_power_of_two)))))


def power(base: float, exponent: int) -> float:
    """Return base ** exponent by squaring. The result of `**` depends on the C library."""
    result = 1.0
    for digit in f"{exponent:b}":
        result = result * result * (base if digit == "1" else 1.0)
    return result
