"""A GPU's record of rows: little padding, shapes that follow from the bucket alone, and the attention of each row."""

from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch.utils._pytree import tree_map_only

from tests.support.imitated_cuda.kernels import STAND_INS
from zoray.model.forward import packed_rows
from zoray.model.forward.buckets import padded_labels, padded_size
from zoray.model.forward.packed_rows import RowTree

CPU = torch.device("cpu")


@pytest.mark.parametrize(("least", "multiple"), [(16, 1), (100, 8), (400, 8), (640, 8), (1300, 8), (8000, 8)])
def test_padding_adds_at_most_5_percent_in_the_mean(least, multiple):
    sizes = range(least, 3 * least // 2)
    padded = [padded_size(size, multiple) for size in sizes]
    assert all(bucket >= size and bucket % multiple == 0 for size, bucket in zip(sizes, padded, strict=True))
    assert sum(padded) <= 1.05 * sum(sizes) and len(set(padded)) <= 9


def test_labels_fit_their_bucket_and_have_few():
    buckets = [padded_labels(labels, 1408) for labels in range(1409)]
    assert all(labels <= bucket for labels, bucket in enumerate(buckets)) and len(set(buckets)) <= 10


@pytest.mark.parametrize("shares", [False, True])
def test_batches_of_one_bucket_differ_only_in_the_values_of_tensors(shares):
    def form(lengths):
        rows = [[0] * 9 + [row + 1] * length for row, length in enumerate(lengths)]
        return tree_map_only(torch.Tensor, lambda tensor: tensor.shape, RowTree(rows, shares).in_bucket(CPU))

    assert form([100] * 21) == form([400, *[80] * 20, 90]) != form([130] * 21)


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.parametrize("shares", [False, True])
def test_one_call_of_attention_gives_what_a_call_for_each_row_does(shares, copies):
    rng = np.random.default_rng(0)
    kernel = STAND_INS[torch.ops.torch_attn._varlen_attn.default]
    for count in range(1, 25, 3):
        rows = [rng.integers(2, size=rng.integers(1, 20)).tolist() for _ in range(count)]
        tree = RowTree(rows, shares)
        fused = tree.in_bucket(CPU, copies)
        by_row = tree.on(CPU, copies)
        nodes = len(by_row.tokens)
        assert torch.equal(fused.tokens[:nodes], by_row.tokens) and torch.equal(
            fused.positions[:nodes], by_row.positions
        )
        for given in {1, copies}:  # frozen blocks get one copy
            inputs = [torch.randn(given, heads, len(fused.tokens), 8).half() for heads in (4, 2, 2)]
            with patch.object(
                packed_rows, "_causal_varlen", lambda: lambda *args, scale: kernel(*args, True, scale)[0]
            ):
                actual = fused.attend(*inputs, 0.3)[:, :nodes]
            expected = by_row.attend(*(tensor[:, :, :nodes].float() for tensor in inputs), 0.3)
            torch.testing.assert_close(actual.float(), expected, atol=2e-3, rtol=2e-3)
