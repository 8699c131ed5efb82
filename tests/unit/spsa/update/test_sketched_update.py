"""From the sketches of passes to a commit, its bytes, and the exact update."""

import hashlib
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.protocol.messages import Item, Reply
from actors.protocol.wire import decode_reply, encode_reply
from zoray.errors import LedgerError, NumericsError
from zoray.ledger.commits import MAX_SKETCH, Commit, SketchUpdate, make_commit
from zoray.spsa.directions import Directions, make_layout
from zoray.spsa.update.apply import apply_commits
from zoray.spsa.update.reference import Shard
from zoray.spsa.update.sketched import split_for_tf32
from zoray.step.optimizers.muon import Muon, orthogonalize
from zoray.step.recipe import plain_recipe
from zoray.step.records import EncodedGradient, Kind, PassResult, Step
from zoray.step.step import Committer

SHAPES = {"bias": (70,), "lower": (9, 11), "thin": (3, 70), "wide": (37, 70)}
RANKS = ((1, 5), (0, 0), (3, 6), (4, 7))
SLOPES = sum(left * right for left, right in RANKS)


def integers(seed, count=SLOPES):
    """The same in every version of NumPy."""
    return (np.frombuffer(hashlib.shake_128(bytes([seed])).digest(count), np.uint8) % 255 - 127.0).astype(np.int8)


def pass_result(seed, loss=1.0, targets=4, scale=0.25):
    scales = np.full(len(RANKS), scale, "<f4").tobytes()
    return PassResult((), 0.0, loss, sketches=EncodedGradient(targets, scales, integers(seed).tobytes()))


NOT_FINITE = PassResult((), 0.0, math.nan, sketches=EncodedGradient(0, b"", b""))


def decide(*results, rate=0.01, ranks=RANKS, units=(1.0, 0.0, 1.0, 0.5), **keys):
    header = {"sketches": [[*pair, unit] for pair, unit in zip(ranks, units, strict=True)]}
    committer = Committer(plain_recipe(Muon(), len(results), 20_000).for_ledger(header))
    return committer.commit(Step(0, learning_rate=rate, **keys), results)


def commit_of(step):
    update = SketchUpdate(RANKS, (2.0**-9, 0.0, 2.0**-11, 3 * 2.0**-12), integers(step).tobytes())
    return make_commit(step, 2.0**-8, 0.75, 1.0, [5, -127], bytes(32), (0.5,), update)


def weights(dtype=torch.float32):
    generator = torch.Generator().manual_seed(0)
    return {name: torch.randn(shape, generator=generator).to(dtype) for name, shape in SHAPES.items()}


def test_the_update_is_eta_a_c_b():
    values, before, commit = weights(), weights(), commit_of(2)
    directions = Directions(make_layout(values), 9)
    apply_commits(directions, [Shard(spec, values[spec.name].view(-1)) for spec in directions.layout.specs], [commit])
    sketches = np.split(integers(2).astype(np.int64), np.cumsum([left * right for left, right in RANKS]))
    for spec, ranks, sketch, eta in zip(directions.layout.specs, RANKS, sketches, commit.sketches.etas, strict=False):
        if spec.name == "lower":  # it follows the directions, as if the commit had no sketches
            apply_commits(directions, [Shard(spec, before["lower"].view(-1))], [replace(commit, sketches=None)])
            assert torch.equal(values["lower"], before["lower"]) and not torch.equal(
                values["lower"], weights()["lower"]
            )
            continue
        left, right = directions.bases(2, spec, ranks)
        sums = (sketch.reshape(ranks) if left is None else left.T @ sketch.reshape(ranks)) @ right
        expected = before[spec.name] * 0.75 - torch.from_numpy(sums).float().view(spec.shape) * eta
        assert torch.equal(values[spec.name], expected)


@pytest.mark.slow
@settings(max_examples=25, derandomize=True)
@given(st.sampled_from([torch.float32, torch.bfloat16, torch.float16]), st.floats(0, 1))
def test_shards_and_groups_change_no_bit(dtype, share):
    whole, parts, commits = weights(dtype), weights(dtype), [commit_of(step) for step in range(3)]
    directions = Directions(make_layout(whole), 9)
    for spec in directions.layout.specs:
        apply_commits(directions, [Shard(spec, whole[spec.name].view(-1))], commits)
        flat, cut = parts[spec.name].view(-1), int(share * spec.numel)
        for commit in commits:
            apply_commits(directions, [Shard(spec, flat[cut:], cut), Shard(spec, flat[:cut])], [commit])
        assert torch.equal(whole[spec.name].view(torch.uint8), parts[spec.name].view(torch.uint8))


def test_the_product_stays_exact_with_factors_of_11_bits():
    largest = 127 * MAX_SKETCH
    values = torch.tensor([[largest - 1.0, 2049.0, -123457.0], [1.0 - largest, 0.0, 4095.0]])
    signs = torch.tensor([[1.0, -1.0], [1.0, 1.0], [-1.0, 1.0]])
    left, right = split_for_tf32(values, signs)
    as_tf32 = left.view(torch.int32).bitwise_and(~0x1FFF).view(torch.float32)
    assert torch.equal((as_tf32 @ right).double(), values.double() @ signs.double())


def test_stored_commits_keep_their_meaning():
    """A change of these bits breaks every stored run with `estimator: backprop`."""
    values, commit = {name: torch.ones(shape) for name, shape in SHAPES.items()}, commit_of(2)
    directions = Directions(make_layout(values), 9)
    apply_commits(directions, [Shard(spec, values[spec.name].view(-1)) for spec in directions.layout.specs], [commit])
    digest = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in values.values()))
    assert (commit.hash.hex()[:16], digest.hexdigest()[:16]) == ("51e229d899485ebe", "172c7dd771c31f2c")


def test_a_commit_has_the_same_bits_on_any_machine():
    ranks = ((120, 130), (17, 17))
    count, scales = 120 * 130 + 17 * 17, np.array([0.3, 7e-5], "<f4").tobytes()
    sketches = [EncodedGradient(3, scales, integers(seed, count).tobytes()) for seed in range(5)]
    results = [PassResult((), 0.0, 1.5, sketches=one) for one in sketches]
    assert decide(*results, ranks=ranks, units=(0.01, 0.02)).commit.hash.hex()[:16] == "f36920ea03537f61"


def test_records_and_results_survive_their_bytes():
    commit, item = commit_of(4), Item(Kind.PASS, 4, 1)
    assert Commit.decode(commit.encode(), bytes(32)) == commit
    for result in (replace(pass_result(1), slopes=(127,), noise=0.5, curvature=2.0), NOT_FINITE):
        data = encode_reply(Reply("r0", item, result))
        received = decode_reply("r0", item, data).payload
        assert (repr(received), received.sketches) == (repr(result), result.sketches)
        assert len(data) <= SLOPES + 4 * len(RANKS) + 40


@pytest.mark.parametrize(
    "change", [{"coefficients": b"\1"}, {"coefficients": b"\x80" * SLOPES}, {"etas": (math.inf, 0.0, 0.0, 0.0)}]
)
def test_sketches_that_cannot_be_applied_make_no_commit(change):
    with pytest.raises(LedgerError, match="step 3"):
        make_commit(3, 0.0, 1.0, 1.0, (), bytes(32), sketches=replace(commit_of(3).sketches, **change))


def test_a_commit_of_other_parameters_is_refused():
    directions = Directions(make_layout({"only": torch.zeros(4, 4)}), 0)
    with pytest.raises(LedgerError, match="4 parameters"):
        apply_commits(directions, [], [commit_of(0)])


@pytest.mark.parametrize("shape", [(17, 17), (8, 30), (30, 8)])
def test_orthogonalizing_keeps_the_singular_vectors_and_evens_out_the_values(shape):
    u, _, vt = np.linalg.svd(np.random.default_rng(0).normal(size=shape), full_matrices=False)
    (result,) = orthogonalize((u * np.geomspace(1e-7, 1e-9, min(shape)) @ vt)[None])
    values = u.T @ result @ vt.T
    assert values.diagonal().min() > 0.6 and values.diagonal().max() < 1.25
    assert np.abs(values - np.diag(values.diagonal())).max() < 0.01


def test_a_step_has_the_size_of_its_rate_and_goes_downhill():
    update = decide(pass_result(1, loss=1.0, targets=1), pass_result(2, loss=2.0, targets=3, scale=0.5))
    gradient = (0.25 * integers(1) + 0.5 * integers(2)) / 4
    assert update.commit.loss == 1.75 and np.allclose(update.slopes, gradient)
    step = np.frombuffer(update.commit.sketches.coefficients, np.int8)[-28:] * update.commit.sketches.etas[-1]
    assert math.sqrt(np.square(step).mean()) == pytest.approx(0.01 * 0.5) and step @ gradient[-28:] > 0


def test_a_gradient_of_zero_moves_nothing():
    assert not any(decide(pass_result(1, scale=0.0)).commit.sketches.coefficients)


def test_a_pass_that_is_not_finite_is_left_out():
    update = decide(NOT_FINITE, pass_result(1))
    assert (update.commit, update.share_left_out) == (decide(pass_result(1)).commit, 0.5)
    null = decide(NOT_FINITE, NOT_FINITE, weight_decay=1.0).commit
    assert not null.applied and not any(null.sketches.coefficients)
    assert len(null.encode()) == len(update.commit.encode())


def test_a_rate_beyond_float32_ends_the_run():
    with pytest.raises(NumericsError):
        decide(pass_result(1), rate=1e45)
