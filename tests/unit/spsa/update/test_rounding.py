from __future__ import annotations

import numpy as np
import pytest
import torch

from zoray.spsa.update.rounding import random_words, rounding_key, stochastic_round

HALVES = [torch.bfloat16, torch.float16]
VALUES = [1.0003, -1.0003, 0.3333, -7.77e-3, 123.456, 3.1e-5, -5.9e-8, 2.5e-8, 6.1e-5, 0.0, -0.25]


def neighbours(value: float, dtype: torch.dtype) -> tuple[float, float]:
    nearest = torch.tensor(value).to(dtype)
    if float(nearest) == value:
        return value, value
    toward = torch.tensor(float("inf") if float(nearest) < value else -float("inf"), dtype=dtype)
    other = torch.nextafter(nearest, toward)
    low, high = sorted((float(nearest), float(other)))
    return low, high


@pytest.mark.parametrize("dtype", HALVES)
@pytest.mark.parametrize("value", VALUES)
def test_unbiased_and_to_neighbours_only(value: float, dtype: torch.dtype) -> None:
    count = 200_000
    exact = float(torch.tensor(value))
    rounded = stochastic_round(torch.full((count,), value), dtype, rounding_key(0, 1, "w"), 12_345).double()
    low, high = neighbours(exact, dtype)
    assert set(rounded.unique().tolist()) <= {low, high}
    # Five standard deviations of the mean, and the resolution of the 13 or 16 random bits.
    assert abs(float(rounded.mean()) - exact) <= (high - low) * (2.5 / count**0.5 + 2.0**-12)


def reference_words(key: int, indices: np.ndarray) -> np.ndarray:
    """The hash in Python integers, where nothing overflows by itself; shifts keep the sign, as in int32."""
    found = []
    for index in indices.tolist():
        word = (index * 0x9E3779B1 + key) % 2**32
        for shift, multiplier in ((15, 0x7FEB352D), (13, 0x846CA68B)):
            word = (word ^ ((word ^ 2**31) - 2**31 >> shift)) * multiplier % 2**32
        found.append((word ^ ((word ^ 2**31) - 2**31 >> 16)) % 2**32)
    return np.array(found, dtype=np.uint64)


@pytest.mark.parametrize("start", [0, 12_345, 2**31 - 7, 2**32 + 5])
def test_the_random_words_are_their_definition(start: int) -> None:
    key = rounding_key(3, 9, "h.0.weight")
    found = random_words(key, start, 500).numpy().astype(np.int64) % 2**32
    np.testing.assert_array_equal(found, reference_words(key, np.arange(start, start + 500)))


@pytest.mark.parametrize(("dtype", "digits", "smallest"), [(torch.bfloat16, 7, -133), (torch.float16, 10, -24)])
def test_a_value_goes_up_when_its_random_bits_carry(dtype: torch.dtype, digits: int, smallest: int) -> None:
    """Independent reference in float64: floor(|v| / spacing + uniform) * spacing, with the sign of v."""
    generator = np.random.default_rng(4)
    count, bits = 20_000, 23 - digits
    magnitude = 2.0 ** generator.uniform(-22, 10, count)
    values = (magnitude * generator.choice([-1, 1], count)).astype(np.float32)
    exact = np.abs(values).astype(np.float64)
    spacing = 2.0 ** np.maximum(np.floor(np.log2(exact)) - digits, smallest)
    uniform = (reference_words(77, np.arange(count)) % 2**bits) / 2.0**bits
    expected = np.copysign(np.floor(exact / spacing + uniform) * spacing, values)
    found = stochastic_round(torch.from_numpy(values), dtype, 77, 0).double().numpy()
    np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("dtype", HALVES)
@pytest.mark.parametrize("scale", [1.0, 1e-3, 3e-5, 3e-7])
def test_unbiased_over_many_values_and_keys(dtype: torch.dtype, scale: float) -> None:
    """Down to the subnormals of float16, whose spacing is 6e-8: the mean error of a matrix is that of chance."""
    for seed in range(4):
        values = scale * torch.randn(50_000, generator=torch.Generator().manual_seed(seed))
        errors = stochastic_round(values, dtype, rounding_key(seed, 5, "w"), 0).double() - values.double()
        # The errors' own spread is the measure of chance; 13 random bits leave a bias of 2^-14 of the spacing.
        assert abs(float(errors.mean())) < 5 * float(errors.std()) / len(values) ** 0.5
        away = errors * values.sign().double()
        assert abs(float(away.mean())) < 5 * float(errors.std()) / len(values) ** 0.5 + 2.0**-24 * 2.0**-13


@pytest.mark.parametrize("dtype", HALVES)
def test_representable_values_stay_and_infinities_pass(dtype: torch.dtype) -> None:
    values = torch.cat([torch.randn(1000).to(dtype).float(), torch.tensor([float("inf"), -float("inf"), 0.0, -0.0])])
    rounded = stochastic_round(values, dtype, 1, 0)
    assert torch.equal(rounded.float().view(torch.int32), values.view(torch.int32))
    assert bool(stochastic_round(torch.tensor([float("nan")]), dtype, 1, 0).isnan().all())


@pytest.mark.parametrize("dtype", HALVES)
def test_an_element_is_rounded_by_its_own_index(dtype: torch.dtype) -> None:
    values = torch.randn(5000)
    whole = stochastic_round(values, dtype, 99, 1000)
    for start, stop in ((0, 1), (17, 400), (4096, 5000)):
        assert torch.equal(stochastic_round(values[start:stop].clone(), dtype, 99, 1000 + start), whole[start:stop])


def test_keys_and_indices_give_unrelated_bits() -> None:
    count = 100_000
    words = [random_words(rounding_key(*key), 0, count) for key in ((0, 0, "a"), (0, 1, "a"), (1, 0, "a"), (0, 0, "b"))]
    shifted = random_words(rounding_key(0, 0, "a"), 1, count)
    signs = [torch.stack([(w >> b) & 1 for b in range(16)]).double() * 2 - 1 for w in (*words, shifted)]
    for each in signs:
        assert float(each.mean(1).abs().max()) < 5 / count**0.5
    for i in range(len(signs)):
        for j in range(i):
            assert float((signs[i] * signs[j]).mean(1).abs().max()) < 5 / count**0.5


def test_the_bits_are_pinned_for_ever() -> None:
    # A change here changes what every old ledger of a half-precision run means.
    assert random_words(rounding_key(0, 0, "w"), 0, 4).tolist() == PINNED


PINNED = [192733922, 200253182, 1806614636, 2101859185]
