from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from zoray.errors import ModelError
from zoray.spsa.directions import BLOCK_BYTES, make_layout, matrix_view

SHAPES = st.lists(st.integers(1, 12), min_size=0, max_size=4).map(tuple)


@given(SHAPES)
def test_matrix_view_is_the_most_nearly_square_grouping(shape: tuple[int, ...]) -> None:
    rows, cols = matrix_view(shape)
    assert rows * cols == math.prod(shape)
    for split in range(len(shape) + 1):
        assert rows + cols <= math.prod(shape[:split]) + math.prod(shape[split:])


@given(st.lists(SHAPES, min_size=1, max_size=8))
def test_ranges_are_aligned_and_do_not_overlap(shapes: list[tuple[int, ...]]) -> None:
    layout = make_layout({f"p{i}": torch.zeros(shape) for i, shape in enumerate(shapes)})
    position = 0
    for spec in layout.specs:
        assert spec.offset == position and spec.offset % BLOCK_BYTES == 0
        assert 8 * (spec.end - spec.offset) >= (spec.rows + spec.cols if spec.factored else spec.cols)
        position = spec.end
    assert layout.total_bytes == position
    assert layout.numel == sum(math.prod(shape) for shape in shapes)


def test_identity_sees_names_shapes_and_dtypes() -> None:
    base = {"a": torch.zeros(40, 30), "b": torch.zeros(7)}
    identities = {
        make_layout(base).identity,
        make_layout({"a": base["a"], "c": base["b"]}).identity,
        make_layout({"a": base["a"].t(), "b": base["b"]}).identity,
        make_layout({"a": base["a"].bfloat16(), "b": base["b"]}).identity,
    }
    assert len(identities) == 4
    assert make_layout(dict(reversed(base.items()))).identity in identities


def test_what_cannot_be_trained_is_refused() -> None:
    with pytest.raises(ModelError, match="no trainable"):
        make_layout({})
    with pytest.raises(ModelError, match="float64"):
        make_layout({"w": torch.zeros(3, dtype=torch.float64)})
