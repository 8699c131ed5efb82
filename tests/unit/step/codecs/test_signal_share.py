"""The share of signal that a step measures, against gradients whose signal and noise are known."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from actors.protocol.attendance import Sites
from tests.support.summing import STEP, committer, message
from zoray.step.codecs import columns
from zoray.step.codecs.base import GradientCodec, Shapes, usable_passes
from zoray.step.codecs.rounding import GRIDS
from zoray.step.codecs.sketches import SketchCodec
from zoray.step.gradients.losses import Likelihood
from zoray.step.records import NOT_FINITE, EncodedGradient, PassResult

BLOCKS = 512
RANKS = [(128, 256), (0, 0), (256, 128)]
FORMATS = pytest.mark.parametrize("form", [1, 2, 4, 8, "sketches"])


def codec_of(form, aggregation="mean"):
    if form == "sketches":
        return SketchCodec(loss=Likelihood(), aggregation=aggregation, shapes=Shapes(RANKS, [1.0] * 3), budget=0)
    return committer(1, form, BLOCKS, aggregation=aggregation).recipe.codec


def passes(form, share, targets, seed=0):
    """Return messages of which one with the mean number of targets has this share of signal."""
    rng = np.random.default_rng(seed)
    sizes = rng.uniform(0.5, 2, (BLOCKS, 1))
    signal = math.sqrt(share) * rng.standard_normal((BLOCKS, 128))
    results = []
    for count in targets:
        noise = math.sqrt((1 - share) * np.mean(targets) / count) * rng.standard_normal(signal.shape)
        gradient = sizes * (signal + noise)
        if form == "sketches":
            results.append(codec_of(form).rounded(None, 0, torch.tensor(count * gradient).float().view(-1), 1.0, count))
        else:
            results.append(message(gradient, count, form))
    return results


@pytest.mark.slow
@FORMATS
@pytest.mark.parametrize("share", [0.0, 0.05, 0.3])
@pytest.mark.parametrize("targets", [[40, 60], [10, 20, 30, 50, 80, 130, 210, 340]])
def test_the_share_is_the_true_one(form, share, targets):
    measured = codec_of(form).combine(0, passes(form, share, targets)).signal_share
    assert measured == pytest.approx(share, abs=0.015 if len(targets) == 2 else 0.003 + 0.03 * share)


@FORMATS
@pytest.mark.parametrize(("count", "aggregation"), [(3, "mean"), (6, "mean"), (6, "median")])
def test_the_sums_give_what_decoding_all_passes_gives(form, count, aggregation):
    codec = codec_of(form, aggregation)
    weighted = usable_passes(passes(form, 0.2, range(1, count + 1)), (0.2, 0.3, 0.5))
    values, _ = codec.mean(0, weighted, 7.0)
    fast = codec.squares(weighted, values)
    slow = GradientCodec.squares(codec, weighted, values)
    assert (fast.of_mean, *fast.of_passes) == pytest.approx((slow.of_mean, *slow.of_passes), rel=1e-3)


def test_a_sample_of_each_pass_is_enough(monkeypatch):
    results = passes(2, 0.1, [5] * 8)
    of_all = codec_of(2).combine(0, results).signal_share
    monkeypatch.setattr(columns, "_SAMPLED_BYTES", 3 * BLOCKS)
    assert 0 < abs(codec_of(2).combine(0, results).signal_share - of_all) < 0.004


def test_many_passes_of_sketches_have_their_share():
    assert codec_of("sketches").combine(0, passes("sketches", 0.02, [5] * 30)).signal_share == pytest.approx(0.02, 0.03)


@FORMATS
def test_a_zero_gradient_is_noise_and_a_pass_that_is_not_finite_is_left_out(form):
    results = passes(form, 0.3, [5] * 6)
    zero = PassResult((), 0.0, 1.0, sketches=EncodedGradient(5, b"", b""))
    codec = codec_of(form)
    share = codec.combine(0, results).signal_share
    assert codec.combine(0, [NOT_FINITE, *results]).signal_share == share
    # Of the 11 others of a pass, 5 have a gradient.
    assert codec.combine(0, results + [zero] * 6).signal_share == pytest.approx(share * 5 / 11)
    for silent in ([zero, zero], results[:1], [results[0], NOT_FINITE], [NOT_FINITE] * 2):
        assert math.isnan(codec.combine(0, silent).signal_share)


@FORMATS
def test_equal_passes_are_all_signal(form):
    assert codec_of(form).combine(0, passes(form, 0.5, [5]) * 6).signal_share == pytest.approx(1, abs=1e-3)


@FORMATS
def test_with_sites_the_noise_is_that_within_each(form):
    """Two sites have independent signals, and 80 % and 60 % of noise in a pass."""
    results = passes(form, 0.2, [5] * 4) + passes(form, 0.4, [9] * 4, seed=1)
    first, second = np.array([0.7 * 5, 0.3 * 9]) ** 2
    signal = 0.2 * first + 0.4 * second
    noise = 8 * (0.8 * first + 0.6 * second) / 4
    measured = codec_of(form).combine(0, results, (0.7, 0.3)).signal_share
    assert measured == pytest.approx(signal / (signal + noise), abs=0.012)


def test_sites_measure_nothing_with_one_pass_each():
    sites = Sites(committer(1, blocks=BLOCKS), {"a": 1.0, "b": 5.0})
    assert math.isnan(sites.commit(STEP, passes(2, 0.1, [5] * 2)).signal_share)


def test_a_site_may_have_no_gradient_or_no_finite_pass():
    results = passes(2, 0.3, [5] * 3)
    zero = PassResult((), 0.0, 1.0, sketches=EncodedGradient(5, b"", b""))
    codec = codec_of(2)
    assert codec.combine(0, results + [NOT_FINITE] * 3, (0.5, 0.5)).signal_share == pytest.approx(0.3, abs=0.01)
    assert codec.combine(0, results + [zero] * 3, (0.5, 0.5)).signal_share == pytest.approx(0.3 / 1.7, abs=0.02)


def test_blocks_without_a_gradient_measure_nothing():
    (result,) = passes(2, 0.5, [5])
    zeros = replace(result, sketches=replace(result.sketches, scales=bytes(BLOCKS)))
    assert math.isnan(codec_of(2).combine(0, [zeros] * 6).signal_share)


@pytest.mark.parametrize("bits", GRIDS)
def test_the_constants_of_a_grid_are_those_of_a_normal_number(bits):
    grid = GRIDS[bits]
    values = np.linspace(-8, 8, 400_000)
    density = np.exp(-values * values / 2)
    indices = np.clip(values / grid.spacing + len(grid.levels) // 2, 0, len(grid.levels) - 1).astype(int)
    rounded = grid.unit * np.array(grid.levels)[indices]
    assert np.average(rounded * values, weights=density) == pytest.approx(1, abs=2e-4)
    assert np.average((rounded - values) ** 2, weights=density) == pytest.approx(grid.variance, rel=0.01, abs=2e-5)
