"""Applies SPSA's commits to the weights, with the same bits on any hardware.

This implementation uses torch's operations. It runs on CPUs, and is the reference for the GPU kernel.

A commit has a step size eta, and an integer coefficient c_k for each direction a_k b_k^T, where a_k and b_k are vectors
of signs. So the sum S = sum_k c_k a_k b_k^T is a matmul of small integers. Coefficients are at most 127, so while
127 * directions < 2^24, float32 holds every partial sum exactly, and the order of the additions does not matter. A
CPU's int8 matmul is exact too if it does not saturate, and often faster. The faster one is used, which changes no bit.

Then delta = round32(eta * S) and W = round(round(decay * W) - delta): separately rounded IEEE operations, never a fused
multiply-add. bfloat16 and float16 weights are rounded stochastically (`update.rounding`).
"""

from __future__ import annotations

import timeit
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import torch

from zoray.ledger.commits import Commit
from zoray.spsa.directions import Address, Directions, ParamSpec, unpack_signs
from zoray.spsa.update.rounding import rounding_key, stochastic_round

_CPU_BLOCK = 1 << 19
"""Number of weights that a CPU updates at a time. They and their S stay in the cache while all commits are applied."""

_GPU_BLOCK = 1 << 24

_SIGN_BYTES = 64 << 20
"""Memory limit for the unpacked signs of one block of a vector parameter, which has a sign per weight and direction."""


@dataclass(frozen=True, slots=True)
class Shard:
    """A contiguous part of a flattened parameter: `values` is 1-D, and holds the elements from index `start` on."""

    spec: ParamSpec
    values: torch.Tensor
    start: int = 0

    @property
    def stop(self) -> int:
        return self.start + self.values.numel()


class Terms:
    """The terms c_k z_k of consecutive commits, in host memory.

    Attributes:
        commits: The commits that change weights.
        ranges: For each commit, the slice of `coefficients` and `packed` that has its terms.
        coefficients: The c_k, int8 (terms,). Terms with c_k = 0 are left out.
        packed: Bits of the terms' directions, uint8 (terms, layout.total_bytes).
        one_each: Whether every commit has exactly one term.
    """

    def __init__(self, directions: Directions, commits: Sequence[Commit]) -> None:
        self.directions = directions
        self.commits = [c for c in commits if (c.eta != 0 and any(c.coefficients)) or c.decay != 1]
        self.ranges: list[slice] = []
        addresses: list[Address] = []
        coefficients: list[int] = []
        for commit in self.commits:
            first = len(addresses)
            addresses += [(commit.step, index) for index, value in enumerate(commit.coefficients) if value]
            coefficients += [value for value in commit.coefficients if value]
            self.ranges.append(slice(first, len(addresses)))
        self.coefficients = torch.tensor(coefficients, dtype=torch.int8)
        self.packed = directions.read(addresses, 0, directions.layout.total_bytes)
        self.one_each = all(span.stop - span.start == 1 for span in self.ranges)

    def rounding_keys(self, spec: ParamSpec) -> list[int]:
        """Return for each commit the seed of a parameter's stochastic rounding."""
        return [rounding_key(self.directions.run_seed, commit.step, spec.name) for commit in self.commits]

    def signs(self, offset: int, first: int, count: int) -> torch.Tensor:
        """Return `count` signs of each term from sign `first` on, int8 (terms, count).

        `offset` is the byte of a direction at which the factor (a parameter's a or b) starts.
        """
        skipped, begin = divmod(first, 8)
        packed = self.packed[:, offset + skipped : offset + (first + count + 7) // 8]
        return torch.from_numpy(unpack_signs(packed, begin + count)[:, begin:])


def apply_with_torch(terms: Terms, shard: Shard) -> None:
    """Apply the commits to a shard in place, on any device."""
    spec = shard.spec
    device = shard.values.device
    dtype = torch.float32 if terms.one_each else factor_dtype(device)
    size = block_size(device)
    column_signs = None
    if spec.factored:
        column_signs = terms.signs(spec.offset + spec.row_bytes, 0, spec.cols).to(device, dtype)
    else:
        size = min(size, 1 + _SIGN_BYTES // (1 + len(terms.coefficients)))
    coefficients = terms.coefficients[:, None]
    keys = terms.rounding_keys(spec)
    for values, row, col in blocks(shard, size):
        height, width = values.shape
        if column_signs is None:
            left = coefficients.to(device, dtype)
            right = terms.signs(spec.offset, col, width).to(device, dtype)
        else:
            left = terms.signs(spec.offset, row, height).mul_(coefficients).to(device, dtype)
            right = column_signs[:, col : col + width]
        for commit, span, key in zip(terms.commits, terms.ranges, keys, strict=True):
            exact = values.float()
            if commit.decay != 1:
                exact.mul_(commit.decay)
            if terms.one_each:
                # eta * c is rounded here, and its product with a sign is exact.
                exact.addcmul_(left[span].t() * -commit.eta, right[span])
            else:
                sums = integer_product(left[span].t(), right[span])
                if sums.dtype != torch.float32:
                    sums = sums.view(torch.float32).copy_(sums)  # converted in place
                exact.sub_(sums.mul_(commit.eta))
            if values.dtype != torch.float32:  # else `exact` is `values`
                values.copy_(stochastic_round(exact, values.dtype, key, row * spec.cols + col))


def block_size(device: torch.device) -> int:
    """Return the number of weights that are updated at a time."""
    return _CPU_BLOCK if device.type == "cpu" else _GPU_BLOCK


def blocks(shard: Shard, size: int) -> Iterator[tuple[torch.Tensor, int, int]]:
    """Yield the rectangles that tile a flat shard, and the (row, column) in the parameter where each begins.

    They are a first partial row, blocks of whole rows, and a last partial row.
    """
    cols = shard.spec.cols
    position = shard.start
    while position < shard.stop:
        row, col = divmod(position, cols)
        remaining = shard.stop - position
        if col == 0 and cols <= min(remaining, size):
            height, width = min(remaining, size) // cols, cols
        else:
            height, width = 1, min(cols - col, remaining, size)
        begin = position - shard.start
        yield shard.values[begin : begin + height * width].view(height, width), row, col
        position += height * width


def factor_dtype(device: torch.device) -> torch.dtype:
    """Return the dtype in which the exact matmul is faster on this device: int8 or float32."""
    return torch.int8 if device.type == "cpu" and _int8_product_is_better() else torch.float32


def integer_product(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    """Return left @ right exactly, as int32 or float32. Both are int8 or both float32: left up to 127, right +-1."""
    # With a single row or column the strides are ambiguous, and torch's int8 kernel misreads them.
    if left.dtype == torch.int8 and left.shape[0] > 1 and right.shape[1] > 1:
        return torch._int_mm(left.contiguous(), right)
    return left.float() @ right.float()


@lru_cache(maxsize=1)
def _int8_product_is_better() -> bool:
    """Return whether this CPU's int8 matmul is exact, and faster than float32.

    It is timed, because on a CPU without int8 instructions, as with plain AVX2, it is exact but 100 times slower.
    """
    if not int8_product_is_exact():
        return False
    left = torch.ones((256, 64), dtype=torch.int8)
    right = torch.ones((64, 512), dtype=torch.int8)
    return _seconds(lambda: torch._int_mm(left, right)) < _seconds(lambda: left.float() @ right.float())


def int8_product_is_exact() -> bool:
    """Return whether this CPU's int8 matmul is exact, even in the worst case, where all products have the same sign.

    Before VNNI, x86 kernels add pairs of products in saturating 16-bit arithmetic.
    """
    signs = torch.randint(0, 2, (2, 65, 129), generator=torch.Generator().manual_seed(0), dtype=torch.int8) * 2 - 1
    signs[:, 0] = 1
    left = signs[0] * 127
    right = signs[1].t().contiguous()
    try:
        return torch.equal(torch._int_mm(left, right).double(), left.double() @ right.double())
    except (RuntimeError, AttributeError):
        return False


def _seconds(work: Callable[[], object]) -> float:
    """Time the fastest of four calls: other processes can only make a call slower."""
    return min(timeit.repeat(work, number=1, repeat=4))
