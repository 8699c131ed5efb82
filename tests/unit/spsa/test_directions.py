from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
import torch

from tests.support.directions import dense, directions_for, unpack_factors
from zoray.spsa.directions import Bytes, ParamSpec

GOLDEN = "dc0d409210fa89d5132d9b6b9425ea18f9ba60a76799a91e52a4bae318383f2c"
SHAPES = {"a": (300, 40), "b": (7,), "c": (40, 300), "d": (4, 9, 10), "e": (), "f": (300, 40)}

Words = npt.NDArray[np.uint64]


def direction_bytes(run_seed: int, step: int, index: int, start: int, stop: int) -> Bytes:
    """Bytes [start, stop) of one direction. They do not depend on the layout."""
    return directions_for({"weight": torch.zeros(1)}, run_seed).read([(step, index)], start, stop)[0]


def philox_blocks(run_seed: int, step: Words, index: Words, block: Words) -> Words:
    """Block numbers `block` of the directions (step, index), written from the paper: Philox 4x64-10, shape (n, 4).

    Salmon, Moraes, Dror, Shaw 2011, "Parallel random numbers: as easy as 1, 2, 3". NumPy counts up before it draws.
    """
    counter = [block + np.uint64(1), np.zeros_like(block), index, step]
    key = [np.uint64(run_seed), np.uint64(0x5A6F_7261_7901)]
    with np.errstate(over="ignore"):
        for _ in range(10):
            high0, low0 = _wide_product(np.uint64(0xD2E7470EE14C6C93), counter[0])
            high1, low1 = _wide_product(np.uint64(0xCA5A826395121157), counter[2])
            counter = [high1 ^ counter[1] ^ key[0], low1, high0 ^ counter[3] ^ key[1], low0]
            key = [key[0] + np.uint64(0x9E3779B97F4A7C15), key[1] + np.uint64(0xBB67AE8584CAA73B)]
    return np.stack(counter, axis=1)


def _wide_product(a: np.uint64, b: Words) -> tuple[Words, Words]:
    """High and low 64 bits of a 64-bit product, by halves."""
    half, mask = np.uint64(32), np.uint64(0xFFFFFFFF)
    a1, a0, b1, b0 = a >> half, a & mask, b >> half, b & mask
    middle = a1 * b0 + ((a0 * b0) >> half)
    other = a0 * b1 + (middle & mask)
    return a1 * b1 + (middle >> half) + (other >> half), a * b


def test_the_bits_are_philox_at_the_address() -> None:
    generator = np.random.default_rng(0)
    for run_seed in (0, 1, 2**64 - 1):
        steps, indices, blocks = (generator.integers(0, 2**bits, 60, dtype=np.uint64) for bits in (63, 32, 20))
        expected = philox_blocks(run_seed, steps, indices, blocks)
        for row, step, index, block in zip(expected, steps, indices, blocks, strict=True):
            found = direction_bytes(run_seed, int(step), int(index), 32 * int(block), 32 * int(block) + 32)
            assert found.tobytes() == row.astype("<u8").tobytes()


def test_the_bits_never_change() -> None:
    # A change here changes what every old ledger means.
    assert direction_bytes(0, 0, 0, 0, 32).tobytes().hex() == GOLDEN


def test_any_range_can_be_read_alone() -> None:
    whole = direction_bytes(5, 7, 3, 0, 4096)
    for start, stop in ((0, 32), (32, 96), (1024, 4096), (4064, 4096)):
        np.testing.assert_array_equal(direction_bytes(5, 7, 3, start, stop), whole[start:stop])


def test_no_two_directions_share_a_block() -> None:
    blocks = [
        direction_bytes(seed, step, index, 0, 32 * 2000).view(np.uint64).reshape(-1, 4)[:, 0]
        for seed in (0, 1, 2**63)
        for step in (0, 1, 2, 9_999_999)
        for index in (0, 1, 70_000)
    ]
    assert len(np.unique(np.concatenate(blocks))) == 36 * 2000


def signs(packed: bytes, first: int, count: int) -> list[int]:
    """Bit i of the string, least significant first, says the sign of element i: 0 is +1."""
    return [1 - 2 * (packed[first + i // 8] >> (i % 8) & 1) for i in range(count)]


def reference_direction(packed: bytes, spec: ParamSpec) -> np.ndarray:
    """z of one parameter, from the bytes of a whole direction, as the layout describes it."""
    if not spec.factored:
        return np.array(signs(packed, spec.offset, spec.cols)).reshape(spec.shape)
    a = signs(packed, spec.offset, spec.rows)
    b = signs(packed, spec.offset + spec.row_bytes, spec.cols)
    return np.outer(a, b).reshape(spec.shape)


def test_each_parameter_has_its_own_signs() -> None:
    directions = directions_for({name: torch.zeros(shape) for name, shape in SHAPES.items()}, run_seed=3)
    for step, index in ((0, 0), (5, 2)):
        packed = direction_bytes(3, step, index, 0, directions.layout.total_bytes)
        found = {}
        for spec in directions.layout.specs:
            found[spec.name] = dense(directions, (step, index), spec)
            np.testing.assert_array_equal(found[spec.name].numpy(), reference_direction(packed.tobytes(), spec))
            if spec.factored:
                a, b = unpack_factors(packed[spec.offset : spec.end], spec)
                assert torch.equal((a.t() @ b).view(spec.shape), found[spec.name])
        assert abs(float((found["a"] * found["f"]).mean())) < 0.15, "parameters of equal shape"


@pytest.mark.slow
def test_the_second_moment_is_the_identity() -> None:
    directions = directions_for({"w": torch.zeros(6, 5)})
    (spec,) = directions.layout.specs
    z = torch.stack([dense(directions, (0, k), spec).flatten() for k in range(4000)]).double()
    error = z.t() @ z / len(z) - torch.eye(30, dtype=torch.float64)
    assert float(error.abs().max()) < 6 / len(z) ** 0.5
    assert float(z.mean(0).abs().max()) < 5 / len(z) ** 0.5
