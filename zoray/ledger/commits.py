"""The commit: the record of one step, as a value and as bytes.

A commit means theta <- decay * theta - eta * sum_k c_k z_k. Learning rate, normalization and quantization are already
in its numbers, so a replica needs no optimizer (Zelikman et al. 2023, arXiv 2306.10015: one byte per gradient).

The record, little endian:

    u32 length of the record | u32 crc32 of (length, step) | u64 step | f32 eta | f32 decay | f32 loss |
    u8 numbers in the method's state | f32 each | i8 coefficient per direction | sha256(previous hash, all before)

A commit of a backward pass also has sketches: W <- decay * W - eta * A C B^T, with an eta and a small int8 matrix C for
each parameter. The top bit of its length is set, and this comes before the coefficients of its directions, if any:

    u32 parameters | u16 rows and u16 columns of each C | f32 eta of each | i8 entries of each C, row by row

A commit for an optimizer on the replicas, such as AdamW, holds the step's gradient and not its update. eta is the
learning rate, and the state counts the optimizer's steps. The second bit of its length is set, and in place of
coefficients it has:

    u8 bits of a slope | u8 scale of each block of 128 slopes | the slopes, packed from the low bits of each byte up

Once the batch of a run has changed, its commits have a `Pace` behind the method's state. The third bit is then set.
"""

from __future__ import annotations

import hashlib
import math
import struct
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from zoray.errors import LedgerError

HASH_SIZE = 32
HEADER_SIZE = 16

COEFFICIENT_LIMIT = 127
"""Largest coefficient. One byte learns as much as a float32 (loss within 0.0001); the sign alone learns less."""

MAX_DIRECTIONS = (1 << 24) // COEFFICIENT_LIMIT - 1
"""Most directions in a step for which the update is exact: 127 * directions < 2^24."""

MAX_SKETCH = 1 << 15
"""Most entries of a sketch. The update is exact, also with TF32, while 127 times that is < 2^22."""

BYTES_PER_SKETCH = 8
"""Bytes that a commit with sketches stores for a parameter besides its C: two ranks and an eta."""

SLOPE_BLOCK = 128
"""Number of rounded slopes that share a scale."""

Ranks = tuple[int, int]
"""Rows and columns of a sketch; (0, 0) if the parameter has none, and follows the commit's directions."""

_HAS_SKETCHES = 1 << 31
_HAS_SLOPES = 1 << 30
_HAS_PACE = 1 << 29
_HEADER = struct.Struct("<IIQ")
_FIELDS = struct.Struct("<fffB")
_PACE = struct.Struct("<IQddffI")
_MIN_RECORD_SIZE = HEADER_SIZE + _FIELDS.size + HASH_SIZE


class Pace(NamedTuple):
    """A step's batch size, and the run's progress after it. Commits have one once the batch size has changed.

    Progress is counted in steps at the run's initial batch size. A step with a larger batch is worth more than one.

    Attributes:
        size: The step's `batch_size` or `directions`.
        examples: Number of examples that this step and all earlier ones have read.
        start, progress: The run's progress before and after the step.
        gain: Number of steps at the initial batch size that would learn as much (AdaScale), a float32 value.
        signal_share: Running mean of signal / (signal + noise) in a pass's gradient, a float32 value.
        samples: Number of steps in that mean.

    Example:
        After ten steps of 16 examples, a step of 32 is worth 1.5 of them:

        >>> pace = zoray.Pace(size=32, examples=192, start=10.0, progress=11.5, gain=1.5, signal_share=0.2, samples=1)
        >>> pace.worth
        1.5
    """

    size: int
    examples: int
    start: float
    progress: float
    gain: float
    signal_share: float
    samples: int

    @property
    def worth(self) -> float:
        """Return the progress that the step has made. It equals `gain`, unless the run's length is set in examples."""
        return self.progress - self.start


@dataclass(frozen=True, slots=True)
class SketchUpdate:
    """The part of a commit that comes from backward passes.

    Attributes:
        ranks, etas: One entry for each trained parameter, in the order of the layout. An eta is a float32 value.
        coefficients: The int8 entries of all C, one matrix after the other.
    """

    ranks: tuple[Ranks, ...]
    etas: tuple[float, ...]
    coefficients: bytes = field(repr=False)

    def encode(self) -> bytes:
        """Encode this part of the record."""
        count = len(self.ranks)
        sides = (side for pair in self.ranks for side in pair)
        return struct.pack(f"<I{2 * count}H{count}f", count, *sides, *self.etas) + self.coefficients

    @staticmethod
    def decode(data: bytes) -> tuple[SketchUpdate, bytes]:
        """Return the update at the start of `data`, and the bytes behind it.

        Raises:
            struct.error: `data` is too short.
        """
        (count,) = struct.unpack_from("<I", data)
        numbers = struct.unpack_from(f"<{2 * count}H{count}f", data, 4)
        sides = numbers[: 2 * count]
        etas = numbers[2 * count :]
        ranks = tuple(zip(sides[::2], sides[1::2], strict=True))
        start = 4 + BYTES_PER_SKETCH * count
        stop = start + sum(left * right for left, right in ranks)
        return SketchUpdate(ranks, etas, data[start:stop]), data[stop:]

    def columns(self) -> dict[str, object]:
        """Return what `zoray ledger` shows besides the integers."""
        return {"sketch_ranks": self.ranks, "sketch_etas": self.etas}

    def check(self, step: int) -> None:
        """Raise a `LedgerError` unless replicas can apply this exactly."""
        sizes = [left * right for left, right in self.ranks]
        if len(self.etas) != len(sizes) or sum(sizes) != len(self.coefficients) or max(sizes, default=0) > MAX_SKETCH:
            raise LedgerError(f"the sketches of step {step} do not have the sizes that they name")
        has_minus_128 = b"\x80" in self.coefficients
        if has_minus_128 or not all(math.isfinite(eta) and float32(eta) == eta for eta in self.etas):
            raise LedgerError(f"a sketch of step {step} has a number outside -127..127, or an eta that is no float32")


@dataclass(frozen=True, slots=True)
class RoundedSlopes:
    """A step's gradient, as slopes along seeded directions (see `zoray.step.optimizers.adamw`).

    Attributes:
        scales: One byte for each block.
        packed: The slopes of all blocks.
    """

    bits: int
    scales: bytes = field(repr=False)
    packed: bytes = field(repr=False)

    def pieces(self) -> list[bytes]:
        """Return this part of the record, without copying the slopes."""
        return [bytes([self.bits]), self.scales, self.packed]

    @staticmethod
    def decode(data: bytes | memoryview) -> RoundedSlopes:
        """Return the slopes in the joined `pieces`. They are not checked yet."""
        bits = int.from_bytes(data[:1])
        blocks = (len(data) - 1) // (1 + SLOPE_BLOCK * bits // 8)
        return RoundedSlopes(bits, bytes(data[1 : 1 + blocks]), bytes(data[1 + blocks :]))

    def columns(self) -> dict[str, object]:
        """Return what `zoray ledger` shows besides the integers."""
        return {"slope_scales": list(self.scales)}

    def check(self, step: int) -> None:
        """Raise a `LedgerError` unless these are whole blocks."""
        if self.bits not in (1, 2, 4, 8) or 8 * len(self.packed) != len(self.scales) * SLOPE_BLOCK * self.bits:
            raise LedgerError(f"the slopes of step {step} are not whole blocks of 1, 2, 4 or 8 bits a slope")


@dataclass(frozen=True, slots=True)
class Commit:
    """The record of one optimizer step, from which every replica computes the same new weights.

    With SPSA it means theta <- decay * theta - eta * sum_k c_k z_k, for coefficients c_k and seeded directions z_k. Get
    one from `zoray.commit`, `zoray.train_steps`, a `Ledger` or `decode`, which compute its hash.

    Attributes:
        step: Number of the step, from 0.
        eta: Step size, a float32 value. With AdamW it is the learning rate.
        decay: Factor by which weight decay multiplies the weights, a float32 value.
        loss: Mean loss of the step, a float32 value, or NaN if no loss was finite.
        coefficients: One int8 value per direction of the step.
        previous: Hash of the commit before, or of the ledger's header (32 bytes).
        hash: SHA-256 of `previous` and the record (32 bytes).
        method_state: The float32 values from which the method continues.
        sketches: The update from backward passes; None with SPSA.
        slopes: The gradient if the optimizer runs on the replicas, and None otherwise.
        pace: The step's size and the run's progress, or None while the batch has not changed.

    Example:
        >>> first, second = zoray.train_steps(model, get_batch, passes=4, learning_rate=1e-4, max_steps=2)
        >>> second.previous == first.hash
        True
        >>> record = second.encode()
        >>> len(record)  # 61 bytes, and one for each direction
        65
        >>> zoray.Commit.decode(record, previous=first.hash) == second
        True
    """

    step: int
    eta: float
    decay: float
    loss: float = field(compare=False)  # NaN would make a commit differ from itself; the hash covers it
    coefficients: tuple[int, ...]
    previous: bytes
    hash: bytes
    method_state: tuple[float, ...] = field(default=(), compare=False)
    sketches: SketchUpdate | None = None
    slopes: RoundedSlopes | None = None
    pace: Pace | None = None

    @property
    def applied(self) -> bool:
        """Return whether the commit changes weights. That of a step without a finite loss, a null commit, does not."""
        return self.eta != 0 or self.decay != 1 or not math.isnan(self.loss) or any(self.coefficients)

    def columns(self) -> dict[str, object]:
        """Return what `zoray ledger` shows of the sketches or slopes, if there are any."""
        part = self.sketches or self.slopes
        return part.columns() if part else {}

    def encode(self) -> bytes:
        """Return the commit as a record. `previous` is left out: the position in the ledger implies it."""
        return b"".join([*_pieces(self), self.hash])

    @property
    def record_size(self) -> int:
        """Return the length of what `encode` returns, without copying the slopes."""
        return sum(map(len, _pieces(self))) + HASH_SIZE

    def with_pace(self, pace: Pace) -> Commit:
        """Return the commit with a pace, and the hash that follows from it."""
        return self if self.pace == pace else _sealed(replace(self, pace=pace))

    @staticmethod
    def decode(data: bytes, previous: bytes) -> Commit:
        """Read one whole record that follows the commit with the hash `previous`.

        Raises:
            LedgerError: The record is damaged or does not follow that commit.
        """
        digest = check_hash(data, previous)
        step = read_header(data)[1]
        eta, decay, loss, state_length = _FIELDS.unpack_from(data, HEADER_SIZE)
        state_start = HEADER_SIZE + _FIELDS.size
        state_end = state_start + 4 * state_length
        if state_end > len(data) - HASH_SIZE:
            raise LedgerError(f"the record of step {step} is too short for its method's state")
        state = struct.unpack(f"<{state_length}f", data[state_start:state_end])
        rest: bytes | memoryview = memoryview(data)[state_end:-HASH_SIZE]
        sketches = None
        slopes = None
        pace = None
        flags = _HEADER.unpack_from(data)[0]
        try:
            if flags & _HAS_PACE:
                pace = Pace(*_PACE.unpack_from(rest))
                rest = rest[_PACE.size :]
            if flags & _HAS_SLOPES:
                slopes = RoundedSlopes.decode(rest)
                rest = b""
            elif flags & _HAS_SKETCHES:
                sketches, rest = SketchUpdate.decode(bytes(rest))
        except struct.error:
            raise LedgerError(f"the record of step {step} is too short for its pace or its sketches") from None
        coefficients = struct.unpack(f"<{len(rest)}b", rest)
        commit = _checked(Commit(step, eta, decay, loss, coefficients, previous, digest, state, sketches, slopes, pace))
        if commit.encode() != data:
            raise LedgerError(f"the record of step {step} has several encodings of the same values")
        return commit


def make_commit(
    step: int,
    eta: float,
    decay: float,
    loss: float,
    coefficients: Iterable[int],
    previous: bytes,
    method_state: Iterable[float] = (),
    sketches: SketchUpdate | None = None,
    slopes: RoundedSlopes | None = None,
    pace: Pace | None = None,
) -> Commit:
    """Make the commit of `step` that follows the commit with the hash `previous`.

    Raises:
        LedgerError: A value does not fit its field: `eta`, `decay`, `loss` and the method's state must be float32
            values, `eta` and `decay` finite, and coefficients within -127..127.
    """
    values = tuple(map(int, coefficients))
    state = tuple(method_state)
    return _sealed(_checked(Commit(step, eta, decay, loss, values, previous, b"", state, sketches, slopes, pace)))


def _checked(commit: Commit) -> Commit:
    """Raise as `make_commit` does. Return the same values as Python floats, with the same bits for all NaNs."""
    step = commit.step
    state = commit.method_state
    for name, factor in (("eta", commit.eta), ("decay", commit.decay)):
        _require_float32(name, factor, step)
        if not math.isfinite(factor):
            raise LedgerError(f"{name} of step {step} is {factor!r}", advice="lower learning_rate or weight_decay")
    _require_float32("loss", commit.loss, step, allow_nan=True)
    for number in state:
        _require_float32("the method's state", number, step, allow_nan=True)
    if any(abs(value) > COEFFICIENT_LIMIT for value in commit.coefficients):
        raise LedgerError(f"step {step} has a coefficient outside -127..127")
    if not 0 <= step < 2**64 or len(commit.previous) != HASH_SIZE or len(state) > 255:
        raise LedgerError(f"step {step}, a previous hash of {len(commit.previous)} bytes: this cannot be a commit")
    if commit.slopes and (commit.sketches or commit.coefficients):
        raise LedgerError(f"step {step} has both a gradient and an update")
    if part := commit.sketches or commit.slopes:
        part.check(step)
    eta, decay, loss = map(float32, (commit.eta, commit.decay, commit.loss))
    return replace(commit, eta=eta, decay=decay, loss=loss, method_state=tuple(map(float32, state)))


def _pieces(commit: Commit) -> list[bytes]:
    """Return a record without its hash, in pieces. Slopes take megabytes, and each copy of them a millisecond."""
    body = [struct.pack(f"<{len(commit.method_state)}f", *commit.method_state)]
    flags = 0
    if commit.pace:
        body.append(_PACE.pack(*commit.pace))
        flags |= _HAS_PACE
    if commit.sketches:
        body.append(commit.sketches.encode())
        flags |= _HAS_SKETCHES
    elif commit.slopes:
        body += commit.slopes.pieces()
        flags |= _HAS_SLOPES
    body.append(struct.pack(f"<{len(commit.coefficients)}b", *commit.coefficients))
    length = (_MIN_RECORD_SIZE + sum(map(len, body))) | flags
    header = _HEADER.pack(length, _header_crc(length, commit.step), commit.step)
    return [header, _FIELDS.pack(commit.eta, commit.decay, float32(commit.loss), len(commit.method_state)), *body]


def _sealed(commit: Commit) -> Commit:
    """Return the commit with its hash."""
    digest = hashlib.sha256(commit.previous)
    for piece in _pieces(commit):
        digest.update(piece)
    return replace(commit, hash=digest.digest())


def _require_float32(name: str, value: float, step: int, *, allow_nan: bool = False) -> None:
    if float32(value) != value and not (allow_nan and math.isnan(value)):
        raise LedgerError(f"{name} of step {step} is {value!r}, which is not a float32", advice="round it first")


def float32(value: float) -> float:
    """Round `value` to the nearest float32, with ties to even.

    The result is infinite if it is too large, and every NaN becomes the same one.
    """
    if math.isnan(value):
        return math.nan
    try:
        rounded: float = struct.unpack("<f", struct.pack("<f", value))[0]
    except OverflowError:
        return math.copysign(math.inf, value)
    return rounded


def read_header(data: bytes) -> tuple[int, int]:
    """Return the length in bytes and step of the record at the start of `data`.

    The header has its own checksum, so a damaged length is not mistaken for a record that was cut short.

    Raises:
        LedgerError: There are fewer than `HEADER_SIZE` bytes, or the header is damaged.
    """
    if len(data) < HEADER_SIZE:
        raise LedgerError(f"{len(data)} bytes are less than the header of a record")
    length, crc, step = _HEADER.unpack_from(data)
    if crc != _header_crc(length, step):
        raise LedgerError("the header of a record has a wrong checksum")
    length &= ~(_HAS_SKETCHES | _HAS_SLOPES | _HAS_PACE)
    if length < _MIN_RECORD_SIZE:
        raise LedgerError(f"the record of step {step} says it is {length} bytes long, less than any record")
    return length, step


def has_pace(header: bytes) -> bool:
    """Return whether the record with this header has a `Pace`. All records without one are equally long."""
    return bool(_HEADER.unpack_from(header)[0] & _HAS_PACE)


def check_hash(data: bytes, previous: bytes) -> bytes:
    """Check one whole record that follows the hash `previous`, without decoding it. Return its hash.

    Raises:
        LedgerError: The record is damaged, cut short, or follows another commit.
    """
    if len(data) < _MIN_RECORD_SIZE or read_header(data)[0] != len(data):
        raise LedgerError(f"these {len(data)} bytes are not one whole record")
    hashing = hashlib.sha256(previous)
    hashing.update(memoryview(data)[:-HASH_SIZE])
    digest = hashing.digest()
    if digest != data[-HASH_SIZE:]:
        what = f"the record of step {read_header(data)[1]} has a wrong hash"
        raise LedgerError(what, advice="`zoray verify RUN` says whether the ledger is damaged, and what to do")
    return digest


def _header_crc(length: int, step: int) -> int:
    return zlib.crc32(struct.pack("<IQ", length, step))
