"""A commit costs one byte per direction, and its record gives back every bit or an error."""

from __future__ import annotations

import hashlib
import math
import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zoray.errors import LedgerError
from zoray.ledger.commits import Commit, float32, make_commit, read_header

PREVIOUS = bytes(range(32))

floats32 = st.floats(width=32, allow_nan=False, allow_infinity=False)


@st.composite
def commits(draw: st.DrawFn) -> Commit:
    coefficients = draw(st.lists(st.integers(-127, 127), max_size=40))
    state = draw(st.lists(st.floats(width=32), max_size=4))
    step, loss = draw(st.integers(0, 2**64 - 1)), draw(st.floats(width=32))
    return make_commit(step, draw(floats32), draw(floats32), loss, coefficients, PREVIOUS, state)


@pytest.mark.slow
@given(commits())
def test_a_record_gives_back_its_commit_bit_for_bit(commit: Commit) -> None:
    again = Commit.decode(commit.encode(), PREVIOUS)
    assert again == commit and again.encode() == commit.encode()
    assert repr((again.eta, again.decay, again.loss, again.method_state)) == repr(
        (commit.eta, commit.decay, commit.loss, commit.method_state)
    )


def test_the_record_is_as_documented() -> None:
    record = make_commit(7, 0.5, 0.75, 2.5, [127, -127, 0], PREVIOUS, [0.25]).encode()
    length, step = struct.pack("<I", len(record)), struct.pack("<Q", 7)
    expected = length + struct.pack("<I", zlib.crc32(length + step)) + step
    expected += struct.pack("<fffBf", 0.5, 0.75, 2.5, 1, 0.25) + b"\x7f\x81\x00"
    assert record == expected + hashlib.sha256(PREVIOUS + expected).digest()
    assert read_header(record) == (len(record), 7)


@pytest.mark.parametrize("count", [0, 16, 100_000])
def test_a_direction_costs_one_byte(count: int) -> None:
    assert len(make_commit(9, 1.0, 1.0, 1.0, [count % 127] * count, PREVIOUS).encode()) == count + 61


def test_every_flipped_bit_and_every_truncation_is_refused() -> None:
    record = make_commit(300, 0.5, 0.25, math.nan, [1, -2, 3], PREVIOUS, [1.0]).encode()
    for at in range(len(record)):
        for bit in range(8):
            damaged = bytearray(record)
            damaged[at] ^= 1 << bit
            with pytest.raises(LedgerError):
                Commit.decode(bytes(damaged), PREVIOUS)
        with pytest.raises(LedgerError):
            Commit.decode(record[:at], PREVIOUS)
    with pytest.raises(LedgerError, match=r"step 300.*hash"):
        Commit.decode(record, bytes(32))


@pytest.mark.parametrize(
    "change",
    [
        {"eta": 0.1},
        {"eta": math.inf},
        {"decay": math.nan},
        {"step": 2**64},
        {"coefficients": [128]},
        {"method_state": [0.1]},
        {"method_state": [0.0] * 256},
        {"previous": b"short"},
    ],
)
def test_what_a_record_cannot_hold_is_refused(change: dict[str, object]) -> None:
    arguments = {"step": 0, "eta": 0.5, "decay": 1.0, "loss": 2.0, "coefficients": [], "previous": PREVIOUS}
    make_commit(**arguments)  # type: ignore[arg-type]
    with pytest.raises(LedgerError):
        make_commit(**(arguments | change))  # type: ignore[arg-type]


def test_only_a_null_commit_is_not_applied() -> None:
    assert not make_commit(0, 0.0, 1.0, math.nan, [0, 0], PREVIOUS).applied
    assert make_commit(0, 0.0, 1.0, 2.0, [0, 0], PREVIOUS).applied


@given(st.floats())
def test_float32_rounds_to_nearest_once(value: float) -> None:
    rounded = float32(value)
    assert math.isnan(rounded) if math.isnan(value) else float32(rounded) == rounded
    if abs(value) < 3.4e38:
        assert abs(rounded - value) <= max(abs(value) * 2.0**-24, 2.0**-150)
