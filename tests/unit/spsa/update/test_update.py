"""The exact update: the same bits as its definition, however weights and commits are split."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.directions import bits, commit_of, dense, directions_for
from zoray.ledger.commits import MAX_DIRECTIONS, Commit, float32
from zoray.spsa.directions import Directions
from zoray.spsa.update import reference
from zoray.spsa.update.apply import apply_commits
from zoray.spsa.update.reference import Shard
from zoray.spsa.update.rounding import rounding_key, stochastic_round

DTYPES = [torch.float32, torch.bfloat16, torch.float16]
SHAPES = {"matrix": (17, 9), "wide": (3, 31), "vector": (30,), "cube": (2, 3, 4), "scalar": ()}

Weights = dict[str, torch.Tensor]


def weights(dtype: torch.dtype) -> Weights:
    generator = torch.Generator().manual_seed(0)
    return {name: torch.randn(shape, generator=generator).to(dtype) for name, shape in SHAPES.items()}


def coefficients(count: int, seed: int = 0) -> list[int]:
    values = np.random.default_rng(seed).integers(-127, 128, count)
    values[:2] = (127, -127)[: len(values[:2])]
    return [int(v) for v in values]


def definition(directions: Directions, tensors: Weights, commits: list[Commit]) -> Weights:
    """Sums in int64, then each float32 operation by itself, in NumPy."""
    found = {}
    for spec in directions.layout.specs:
        value, dtype = tensors[spec.name].float().numpy(), tensors[spec.name].dtype
        for commit in commits:
            total = np.zeros(spec.shape, dtype=np.int64)
            for k, c in enumerate(commit.coefficients):
                total += c * dense(directions, (commit.step, k), spec).long().numpy()
            delta = np.float32(commit.eta) * total.astype(np.float32)
            value = np.asarray(value * np.float32(commit.decay) - delta, dtype=np.float32)
            if dtype != torch.float32:
                key = rounding_key(directions.run_seed, commit.step, spec.name)
                value = stochastic_round(torch.from_numpy(value.copy()), dtype, key, 0).float().numpy()
        found[spec.name] = torch.from_numpy(np.array(value)).to(dtype)
    return found


def whole(tensors: Weights, directions: Directions) -> list[Shard]:
    return [Shard(spec, tensors[spec.name].view(-1)) for spec in directions.layout.specs]


def apply(directions: Directions, tensors: Weights, commits: list[Commit]) -> Weights:
    copies = {name: tensor.clone() for name, tensor in tensors.items()}
    apply_commits(directions, whole(copies, directions), commits)
    return copies


def assert_same(left: Weights, right: Weights) -> None:
    for name in left:
        assert torch.equal(bits(left[name]), bits(right[name])), name


MIXED = [
    commit_of(0, coefficients(5), eta=float32(1.1e-5)),
    commit_of(1, coefficients(1), eta=float32(3e-6), decay=float32(0.999)),
    commit_of(2, [0, 0, 3], eta=float32(2e-4)),
    commit_of(3, [0, 0], eta=0.0, decay=0.5),
    commit_of(4, [0, 0], eta=0.0),
]
"""Several directions, one, one of several, only weight decay, and nothing."""


@pytest.mark.parametrize("dtype", DTYPES)
def test_the_update_is_its_definition(dtype: torch.dtype) -> None:
    tensors = weights(dtype)
    directions = directions_for(tensors, run_seed=11)
    assert_same(apply(directions, tensors, MIXED), definition(directions, tensors, MIXED))
    stepwise = {name: tensor.clone() for name, tensor in tensors.items()}
    for commit in MIXED:
        apply_commits(directions, whole(stepwise, directions), [commit])
    assert_same(stepwise, definition(directions, tensors, MIXED))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("values", [[127] * 1000, [-127] * 7, coefficients(2000)], ids=["most", "few", "any"])
def test_many_directions_at_full_swing(dtype: torch.dtype, values: list[int]) -> None:
    tensors = {"w": torch.randn(6, 5).to(dtype), "b": torch.randn(3).to(dtype)}
    directions = directions_for(tensors)
    commits = [commit_of(3, values, eta=float32(1e-7))]
    assert_same(apply(directions, tensors, commits), definition(directions, tensors, commits))


def test_the_largest_sum_is_still_exact() -> None:
    for sign in (1, -1):
        left = torch.full((2, MAX_DIRECTIONS), 127, dtype=torch.int8)
        found = reference.integer_product(left, torch.full((MAX_DIRECTIONS, 3), sign, dtype=torch.int8))
        assert set(found.flatten().tolist()) == {sign * 127 * MAX_DIRECTIONS}


@pytest.fixture
def threads() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.usefixtures("threads")
def test_threads_do_not_matter(dtype: torch.dtype) -> None:
    tensors = {"w": torch.randn(700, 300).to(dtype)}
    directions = directions_for(tensors)
    found = []
    for count in (1, 2):
        torch.set_num_threads(count)
        found.append(apply(directions, tensors, [commit_of(0, coefficients(48)), commit_of(1, [7])]))
    assert_same(*found)


@pytest.mark.slow
@settings(max_examples=30)
@given(st.sampled_from(DTYPES), st.integers(1, 60), st.lists(st.integers(0, 153), max_size=3), st.integers(1, 5))
def test_blocks_shards_and_groups_of_commits_do_not_matter(
    dtype: torch.dtype, block: int, cuts: list[int], first: int
) -> None:
    tensors = weights(dtype)
    directions = directions_for(tensors)
    expected = apply(directions, tensors, MIXED)
    for spec in directions.layout.specs:
        borders, parts = sorted({0, spec.numel, *(min(cut, spec.numel) for cut in cuts)}), []
        for start, stop in itertools.pairwise(borders):
            part = tensors[spec.name].reshape(-1)[start:stop].clone()
            for commits in (MIXED[:first], MIXED[first:]):
                with pytest.MonkeyPatch.context() as patch:
                    patch.setattr("zoray.spsa.update.reference._CPU_BLOCK", block)
                    apply_commits(directions, [Shard(spec, part, start)], commits)
            parts.append(part)
        assert torch.equal(bits(torch.cat(parts)), bits(expected[spec.name].reshape(-1))), spec.name


def test_long_replays_are_cut_into_groups() -> None:
    tensors = weights(torch.bfloat16)
    directions = directions_for(tensors)
    commits = [commit_of(step, coefficients(150, step), float32(1e-5)) for step in range(20)]
    stepwise = {name: tensor.clone() for name, tensor in tensors.items()}
    for commit in commits:
        apply_commits(directions, whole(stepwise, directions), [commit])
    assert_same(stepwise, apply(directions, tensors, commits))


@pytest.mark.slow
@pytest.mark.skipif(not reference.int8_product_is_exact(), reason="this CPU's int8 product saturates")
def test_the_choice_of_the_product_changes_no_bit(monkeypatch: pytest.MonkeyPatch) -> None:
    for dtype, zero in itertools.product(DTYPES, (None, -0.0, -1e-45)):
        tensors = weights(dtype)
        if zero is not None:  # the sign of a zero shows whether 0 was subtracted or -0
            tensors = {name: torch.full_like(tensor, zero) for name, tensor in tensors.items()}
        directions, found = directions_for(tensors), []
        for faster in (False, True):
            monkeypatch.setattr(reference, "_int8_product_is_better", lambda faster=faster: faster)
            found.append(apply(directions, tensors, MIXED))
        assert_same(*found)
        assert_same(found[0], definition(directions, tensors, MIXED))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_tiny_updates_survive_half_precision(dtype: torch.dtype) -> None:
    """Where round-to-nearest stands still, stochastic rounding moves the weights by what float32 does, on average."""
    start = torch.rand((64, 512), generator=torch.Generator().manual_seed(2)) + 1.0
    tensors = {"w": start.to(dtype)}
    directions, steps = directions_for(tensors), 40
    (spec,) = directions.layout.specs
    commits = [commit_of(step, [100], float32(3e-7)) for step in range(steps)]
    moved = (apply(directions, tensors, commits)["w"].float() - tensors["w"].float()).double()
    # Each step moves the weights along its own direction.
    along = [float((moved * dense(directions, (step, 0), spec)).mean()) for step in range(steps)]
    assert float(np.mean(along)) == pytest.approx(-100 * 3e-7, rel=0.25)
    assert torch.equal((tensors["w"].float() - 100 * 3e-7).to(dtype), tensors["w"]), "too little to be seen otherwise"
