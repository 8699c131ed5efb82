"""AdamW's passes are added as they arrive, and the commit depends on the step's final results alone."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from actors.protocol import messages as m
from actors.protocol.attendance import Sites
from tests.support.numpy_rounding import NumpyRounding
from tests.support.protocol import Run, of
from tests.support.summing import BLOCKS, STEP, committer, message, messages
from zoray.ledger.commits import Commit, Pace
from zoray.model.replica import Replica
from zoray.step.codecs import columns
from zoray.step.codecs.columns import Columns
from zoray.step.codecs.rounding import LARGEST, SCALE_BORDERS, rotations
from zoray.step.codecs.sketch_shapes import plan_sketches
from zoray.step.gradients.losses import Likelihood
from zoray.step.optimizers.muon import Muon
from zoray.step.pacing.pace import Pacing
from zoray.step.records import AWAITED, NOT_FINITE, EncodedGradient, PassResult, Step

ALL_BITS = pytest.mark.parametrize("bits", [1, 2, 4, 8])


def decoded(scales, packed, bits):
    levels, factors = NumpyRounding(bits).decode(scales, packed)
    return levels * factors.astype(np.float64)


def committed_mean(update):
    slopes = update.commit.slopes
    rotation = rotations(0, 0)[1]
    return decoded(slopes.scales, slopes.packed, slopes.bits) @ rotation.matrix.T / rotation.length


def outcome(update):
    return update.commit.hash, update.signal_share


@ALL_BITS
def test_columns_have_the_bits_of_rows(bits):
    rng = np.random.default_rng(0)
    values = (rng.standard_t(2, (600, 128)) * 10 ** rng.uniform(-9, 14, (600, 1))).clip(-99 * LARGEST, 99 * LARGEST)
    values = values.astype(np.float32)
    values[0] = 0
    values[1:256, 0] = np.sqrt(SCALE_BORDERS)  # many of their squares are a border itself
    values[1:256, 1:] = 0
    rotation = rotations(3, 4)[1]
    scales, packed = NumpyRounding(bits).encode(values, rotation)
    in_columns = Columns(bits, 600)
    assert in_columns.encode(values.T.copy(), rotation)[:2] == (scales, packed)
    levels, units = NumpyRounding(bits).decode(scales, packed)
    assert np.array_equal(in_columns.levels(EncodedGradient(1, scales, packed), slice(None)), levels.T)
    assert np.array_equal(in_columns.units(EncodedGradient(1, scales, packed)), units[:, 0])


@ALL_BITS
def test_a_few_passes_give_the_commit_of_earlier_releases(bits):
    results = messages(4, bits)
    targets = sum(result.sketches.targets for result in results)
    center = np.zeros((BLOCKS, 128), np.float32)
    for result in results:
        center += NumpyRounding(bits).values(result.sketches, range(BLOCKS), result.sketches.targets / targets)
    slopes = committer(4, bits).commit(STEP, results).commit.slopes
    assert (slopes.scales, slopes.packed) == NumpyRounding(bits).encode(center, rotations(0, 0)[1])


@ALL_BITS
@pytest.mark.parametrize("decades", [0.5, 9])
def test_neither_the_order_of_arrival_nor_chunks_change_the_commit(bits, decades, monkeypatch):
    results = [
        *messages(11, bits, decades),
        NOT_FINITE,
        PassResult((), 0.0, 2.0, sketches=EncodedGradient(7, b"", b"")),
    ]
    expected = outcome(committer(13, bits).commit(STEP, results))
    monkeypatch.setattr(columns, "CHUNK", 7)
    early = committer(13, bits)
    for together in (1, 2, 5):
        order = random.Random(together).sample(range(13), 13)
        for count in range(0, 13, together):
            early.add_early([result if part in order[:count] else AWAITED for part, result in enumerate(results)])
        assert outcome(early.commit(STEP, results)) == expected


def test_few_passes_leave_the_thread_free_for_their_commit(monkeypatch):
    results = messages(4, 2, 4)
    expected = outcome(committer(4, 2).commit(STEP, results))
    monkeypatch.setattr(columns, "CHUNK", 1)
    early = committer(4, 2)
    with monkeypatch.context() as patched:
        patched.setattr(Columns, "levels", lambda *_: pytest.fail("a pass is decoded early"))
        early.add_early([messages(1, 2, 1)[0], AWAITED, AWAITED, AWAITED])  # a pass that is then discarded
        for count in range(1, 4):
            early.add_early([*results[:count], *[AWAITED] * (4 - count)])
    assert outcome(early.commit(STEP, results)) == expected


@pytest.mark.parametrize("decades", [0.5, 4])
def test_the_commit_is_the_mean_over_targets_times_the_scale_of_the_loss(decades):
    results = messages(20, 8, decades)
    loss = SimpleNamespace(step_scale=lambda *_: 3.0)
    sketches = [result.sketches for result in results]
    gradients = [decoded(one.scales, one.slopes, 8) for one in sketches]
    expected = 3 * np.average(gradients, 0, [one.targets for one in sketches])
    errors = committed_mean(committer(20, 8, loss=loss).commit(STEP, results)) - expected
    assert (np.square(errors).sum(1) < 3e-4 * np.square(expected).sum(1)).all()


@pytest.mark.parametrize("count", [1023, 1100])
def test_the_largest_levels_of_many_passes_do_not_overflow(count):
    # This scale gives a weight just below a power of two.
    largest = PassResult((), 0.0, 1.0, sketches=EncodedGradient(1, bytes([104]), b"\xff" * 128))
    alone = committed_mean(committer(1, 8, blocks=1).commit(STEP, [largest]))
    summed = committed_mean(committer(count, 8, blocks=1).commit(STEP, [largest] * count))
    np.testing.assert_allclose(summed, alone, atol=0.02 * np.abs(alone).max())


def test_a_result_that_was_discarded_leaves_no_trace():
    results = messages(6)
    early = committer(6)
    early.add_early([message(np.full(BLOCKS * 128, 1e9), 5), *results[1:5], AWAITED])
    assert outcome(early.commit(STEP, results)) == outcome(committer(6).commit(STEP, results))


def test_a_sum_that_was_interrupted_is_not_used(monkeypatch):
    results = messages(6)
    early = committer(6)
    add = Columns.add_weighted
    with monkeypatch.context() as patched, pytest.raises(ZeroDivisionError):
        patched.setattr(Columns, "add_weighted", lambda *arguments: add(*arguments) or 1 / 0)
        early.add_early([*results[:5], AWAITED])
    assert outcome(early.commit(STEP, results)) == outcome(committer(6).commit(STEP, results))


@pytest.fixture
def added(monkeypatch):
    """The messages whose slopes have been added, in all blocks."""
    log = []
    add = Columns.add_weighted

    def logged(self, sums, sketches, weights, blocks):
        log.extend(sketches if isinstance(blocks, slice) else ())
        add(self, sums, sketches, weights, blocks)

    monkeypatch.setattr(Columns, "add_weighted", logged)
    return log


@pytest.mark.parametrize("left_out", ["never", "from the start", "at the end"])
def test_sites_are_added_early_with_the_weights_of_those_that_take_part(left_out, added):
    def sites():
        return Sites(committer(3), {"a": 1.0, "b": 2.5, "c": 7.0})

    complete = messages(9)
    results = complete if left_out == "never" else [None] * 3 + complete[3:]
    early = sites()
    early.add_early([*(complete if left_out == "at the end" else results)[:-1], AWAITED])
    added.clear()
    update = early.commit(STEP, results)
    assert len(added) == (6 if left_out == "at the end" else 1)
    assert outcome(update) == outcome(sites().commit(STEP, results))


def test_the_coordinator_adds_each_pass_once_outside_of_the_state_machine(added):
    results = messages(6)
    run = Run(committer=committer(6), offloads=True)
    assigned = run.begin(*"abcdef")
    for count, assign in enumerate(reversed(assigned)):
        (item,) = assign.items
        (request,) = of(m.Compute, run.feed(m.Reply(assign.replica, item, results[item.part])))
        assert len(added) == count
        run.feed(request.run())
        assert len(added) == count + 1 and not of(m.Compute, run.feed(m.Tick()))
    (append,) = of(m.AppendCommit, run.log)
    assert append.commit == committer(6).commit(Step(0, 0.1), results).commit


def test_a_step_whose_evaluation_ends_last_is_committed():
    run = Run(committer=committer(6), offloads=True, eval_batches=1)
    evaluation, *passes = run.begin(*"abcdefg")
    for assign, result in zip(passes, messages(6), strict=True):
        (request,) = of(m.Compute, run.feed(m.Reply(assign.replica, assign.items[0], result)))
        run.feed(request.run())
    run.answer(evaluation)
    assert of(m.AppendCommit, run.feed(of(m.Compute, run.log)[-1].run()))


def test_a_robust_mean_waits_for_all_passes():
    run = Run(committer=committer(6, aggregation="median"), offloads=True)
    first, *_ = run.begin(*"abcdef")
    run.feed(m.Reply(first.replica, first.items[0], messages(1)[0]))
    assert not of(m.Compute, run.log)


@pytest.mark.parametrize("counts_examples", [False, True])
def test_a_larger_step_has_the_root_of_its_gain_in_the_rate_and_the_decay_of_its_progress(counts_examples):
    first = committer(2)
    stride = Pacing(first.recipe.plan, 100, ((1, 8),), counts_examples=counts_examples).stride(1, None)
    commit = first.at(stride.extent).commit(Step(1, 0.01, 0.5, stride=stride), messages(8)).commit
    gain = commit.pace.gain
    assert 3 < gain <= 4 and commit.eta == pytest.approx(0.01 * gain**0.5)
    assert 1 - commit.decay == pytest.approx(1 - 0.995 ** (4 if counts_examples else gain), rel=0.01)
    assert Commit.decode(commit.encode(), commit.previous) == commit


def test_a_commit_of_sketches_with_a_pace_stays_within_its_bytes():
    model = torch.nn.Linear(1, 900, bias=False)  # a sketch of one column uses its share to the last byte
    ranks, units = plan_sketches(Replica(model), 1000)
    codec = Muon().make_codec(1000, "mean", Likelihood()).for_ledger({"sketches": [[*ranks[0], units[0]]]})
    result = codec.rounded(None, 0, torch.ones(ranks[0]).view(-1), 1.0, 1)
    commit = Muon().commit(STEP, codec.combine(0, [result])).commit
    assert 800 < len(commit.with_pace(Pace(8, 8, 0.0, 1.0, 1.0, 0.0, 1)).encode()) <= 1000
