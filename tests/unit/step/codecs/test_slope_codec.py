"""The rounding of slopes: as accurate as theory says, without bias, and the same in NumPy and torch."""

import numpy as np
import pytest
import torch

from tests.support.adamw import packed
from tests.support.numpy_rounding import NumpyRounding
from zoray.ledger.commits import RoundedSlopes, make_commit
from zoray.step.codecs.rounding import LARGEST, Rounding, rotations
from zoray.step.codecs.slopes import SlopeCodec, commit_integers
from zoray.step.gradients.losses import Likelihood
from zoray.step.records import EncodedGradient


def heavy_tailed(blocks):
    rng = np.random.default_rng(0)
    return (rng.standard_t(2, (blocks, 128)) * 10 ** rng.uniform(-4, 9, (blocks, 1))).astype(np.float32)


def round_trip(values, bits, step):
    rotation, _ = rotations(0, step)
    message = packed(Rounding(bits), values, rotation)
    levels, factors = Rounding(bits).unpack(*message, torch.device("cpu"))
    return (levels * factors).numpy() @ rotation.matrix.T / rotation.length


def squared_error(actual, expected):
    return (np.square(actual - expected).sum(1) / np.square(expected).sum(1)).mean()


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "of_normal_numbers"), [(1, 0.571), (2, 0.133), (4, 0.0117), (8, 0.00009)])
def test_the_error_is_that_of_normal_numbers_and_averages_out(bits, of_normal_numbers):
    values = heavy_tailed(100)
    rounded = [round_trip(values, bits, step) for step in range(100)]
    assert np.mean([squared_error(once, values) for once in rounded]) < 1.1 * of_normal_numbers
    assert squared_error(np.mean(rounded, 0), values) < 0.03 * of_normal_numbers


@pytest.mark.parametrize("bits", [1, 2, 4, 8])
def test_numpy_and_torch_give_the_same_bytes(bits):
    values = heavy_tailed(300).clip(-LARGEST, LARGEST)
    for rotation in rotations(3, 4):
        message = packed(Rounding(bits), values, rotation)
        assert message == NumpyRounding(bits).encode(values, rotation)
        unpacked = Rounding(bits).unpack(*message, torch.device("cpu"))
        assert all(map(np.array_equal, unpacked, NumpyRounding(bits).decode(*message)))


@pytest.mark.parametrize("bits", [1, 2, 4, 8])
def test_the_coordinator_and_the_log_read_what_a_replica_packs(bits):
    scales, slopes = packed(Rounding(bits), heavy_tailed(30), rotations(0, 0)[0])
    levels, factors = Rounding(bits).unpack(scales, slopes, torch.device("cpu"))
    codec = SlopeCodec(loss=Likelihood(), bits=bits, seed=0)
    assert np.array_equal(codec.decoded(EncodedGradient(1, scales, slopes)), (levels * factors).flatten())
    commit = make_commit(0, 0.0, 1.0, 1.0, (), bytes(32), slopes=RoundedSlopes(bits, scales, slopes))
    assert np.array_equal(commit_integers(commit), levels.flatten())


def test_zeros_stay_zeros_and_the_largest_values_survive():
    values = np.repeat(np.array([[0], [LARGEST]], np.float32), 128, 1)
    zeros, largest = round_trip(values, 8, 0)
    assert not zeros.any() and largest == pytest.approx(values[1], rel=0.05)
