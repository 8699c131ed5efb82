"""A curve has few points however long the run is, and keeps the mean of everything."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actors.metrics.figures import Curve

VALUES = st.lists(st.floats(-1e3, 1e3) | st.just(math.nan), min_size=1, max_size=300)


@pytest.mark.slow
@given(VALUES, st.sampled_from([2, 4, 8]))
def test_a_curve_keeps_the_mean_of_everything_in_few_points(values: list[float], limit: int) -> None:
    curve = Curve.of(enumerate(values), limit)
    assert len(curve.points) <= limit and curve.width < 2 * max(1, len(values))
    expected = []
    for start in range(0, len(values), curve.width):
        group = [(i, v) for i, v in enumerate(values[start : start + curve.width], start) if math.isfinite(v)]
        if group:
            expected.append(tuple(math.fsum(each) / len(group) for each in zip(*group, strict=True)))
    assert len(curve.points) == len(expected)
    for point, mean in zip(curve.points, expected, strict=True):
        assert point == pytest.approx(mean, abs=1e-9)


def test_a_resumed_run_begins_anywhere() -> None:
    curve = Curve.of([(1000, 5.0)], limit=8)
    assert curve.width == 128 and curve.points == ((1000.0, 5.0),)
