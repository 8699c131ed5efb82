"""The digest of the base model that a run records."""

from __future__ import annotations

import hashlib
from itertools import pairwise

import numpy as np
import pytest
import torch

from zoray.spsa.update.digest import base_tensor_digest, tensor_digest


def test_it_is_the_digest_of_weighted_sums_of_rows() -> None:
    values = torch.randn(20, 4096)
    factors = np.frombuffer(hashlib.shake_128(b"zoray").digest(8 * 4096), "<i8") | 1
    sums = torch.from_numpy(values.view(torch.int32).numpy() @ factors)
    assert base_tensor_digest("w", values, 0) == tensor_digest("w", sums)
    assert base_tensor_digest("w", values, 0, by_index=True) == tensor_digest("w", values)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32, torch.int64])
def test_it_adds_up_over_any_shards(dtype: torch.dtype) -> None:
    values = (100 * torch.randn(150_001)).to(dtype)
    cuts = pairwise([0, 0, 1, 7, 7, 4096, 5000, 140_000, len(values), len(values)])
    total = sum(base_tensor_digest("w", values[start:stop], start) for start, stop in cuts)
    assert total % 2**64 == base_tensor_digest("w", values, 0)


def test_it_sees_each_bit_and_each_place() -> None:
    digests = {0}
    for place in (0, 1, 4096, 4097, 9000):
        for bit in range(32):
            values = torch.zeros(9001, dtype=torch.int64)
            values[place] = 1 << bit
            digests.add(base_tensor_digest("w", values.int(), 0))
    assert len(digests) == 1 + 5 * 32
