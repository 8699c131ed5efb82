"""The wire format of requests and replies: little endian, without padding. u8, i8 and f32 are types, as in Rust.

An indented line describes a variant of the request or reply above it.

    request:  u8 kind | u32 step | u32 part | records of the commits that the replica lacks
        with an extent:    128 is added to the kind, and u32 size, u64 examples read so far precede the records
        of a sweep:        64 is added to the kind, and u16 count, u32 each further part directly precede the records
    reply:    u8 1 if the item failed, 2 for a backward pass, 3 for a pass with statistics, 4 with an epsilon, else 0
        pass:              f32 scale, loss, noise, curvature; f16 seconds of applying commits, seconds of the pass;
                           i8 slope of each direction, in units of the scale
        backward pass:     u32 targets, bytes of scales, bytes of slopes; scales; slopes; then the result of a pass,
                           with no direction, or one with `lower_blocks: spsa`. Without a direction, 8 is added to the
                           first byte if `scale` holds the gradient's RMS, and 16 if `noise` holds the spread
        with statistics:   u16 count; f32 each statistic; then the reply without them
        with an epsilon:   the same, with one number
        of a split pass:   u8 6; then the reply
        evaluation:        f64 sum of losses, f64 sum of squares, u32 count, u32 correct, f64 sum of scores. 8 is
                           added to the first byte if the task has no accuracy, and 16 if it has no score
        with metrics:      32 is added too; then u16 count; for each f64 sum, f64 sum of squares, u32 count, u32 failed
        with classes:      then u32 count of confusion cells; for each i32 true class, i32 predicted class, u32 examples
        snapshot, digest:  u64 digest
        failed:            u8 flags (1 fatal, 2 lacks resources); reason and advice in UTF-8, with a 0 between them
        of a sweep:        u8 5; then u32 size and the reply for each part. If it fails, the reply for its first part

A pass takes 30 bytes and one for each of its directions, request and reply together. All other requests are in
`actors.transport.records`.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Sequence
from dataclasses import astuple, replace

from actors.protocol.messages import DigestValue, Failed, Item, Reply
from zoray.errors import RunError
from zoray.ledger.commits import HEADER_SIZE, Commit, float32, read_header
from zoray.ledger.evaluation import NO_CLASS, Evaluation, MetricSums
from zoray.schema.plan import Extent
from zoray.step.records import EncodedGradient, Kind, PassResult

_ITEM = struct.Struct("<BII")
_EXTENT = struct.Struct("<IQ")
_COUNT = struct.Struct("<H")
_SIZE = struct.Struct("<I")
_PASS = struct.Struct("<4f2e")
_SKETCHES = struct.Struct("<3I")
_MOST_SECONDS = 65504.0  # in 16 bits
_EVALUATION = struct.Struct("<2d2Id")
_METRIC = struct.Struct("<2d2I")
CLASS_COUNT = struct.Struct("<2iI")
_DIGEST = struct.Struct("<Q")
_LONGEST_REASON = 4096

_RESULT, _FAILED, _BACKWARD, _STATISTICS, _EPSILON, _SWEEP, _SPLIT = range(7)
_HAS_RMS = 8
_HAS_SPREAD = 16
_NO_ACCURACY = 8
_NO_SCORE = 16
_HAS_METRICS = 32
_HAS_FURTHER = 64
_HAS_EXTENT = 128


def encode_request(
    item: Item, records: bytes = b"", extent: Extent | None = None, further: Sequence[Item] = ()
) -> bytes:
    """Encode a request for `item`, and for `further` items of its kind and step. `records` are encoded commits."""
    kind = int(item.kind)
    fields = b""
    if extent is not None:
        kind += _HAS_EXTENT
        fields += _EXTENT.pack(*extent)
    if further:
        kind += _HAS_FURTHER
        fields += struct.pack(f"<H{len(further)}I", len(further), *(other.part for other in further))
    return _ITEM.pack(kind, item.step, item.part) + fields + records


def decode_request(data: bytes) -> tuple[Item, bytes]:
    """Return the first item and the records of a request."""
    items, start = _decode_items(data)
    return items[0], data[start:]


def items_of(request: bytes) -> list[Item]:
    """Return all items of a request."""
    return _decode_items(request)[0]


def _decode_items(request: bytes) -> tuple[list[Item], int]:
    """Return the items of a request, and the offset of its records."""
    kind, step, *parts = _ITEM.unpack_from(request)
    at = _ITEM.size + (_EXTENT.size if kind & _HAS_EXTENT else 0)
    if kind & _HAS_FURTHER:
        (count,) = _COUNT.unpack_from(request, at)
        parts += struct.unpack_from(f"<{count}I", request, at + _COUNT.size)
        at += _COUNT.size + 4 * count
    return [Item(Kind(kind & ~(_HAS_EXTENT | _HAS_FURTHER)), step, part) for part in parts], at


def extent_of(request: bytes) -> Extent | None:
    """Return the extent in a request, or None if it has none because the batch size has never changed."""
    return Extent(*_EXTENT.unpack_from(request, _ITEM.size)) if request[0] & _HAS_EXTENT else None


def missing_commits(records: bytes, held: int, head: bytes) -> Iterator[Commit]:
    """Yield the commits among `records` that a replica at step `held` lacks, each checked against the hash chain.

    Args:
        records: Encoded commits of a request. Those that the replica has are skipped, and a gap ends the iteration.
        held: Step of the replica's weights.
        head: Hash of the last commit that the replica has applied, or at step 0 of the ledger's header.

    Raises:
        LedgerError: A record is damaged, cut short, or belongs to another ledger.
    """
    at = 0
    while at < len(records):
        length, step = read_header(records[at : at + HEADER_SIZE])
        if step > held:
            return
        if step == held:
            commit = Commit.decode(records[at : at + length], head)
            held += 1
            head = commit.hash
            yield commit
        at += length


def encode_reply(reply: Reply | Failed) -> bytes:
    """Encode what a replica sends back, without its name and the item: the coordinator knows both."""
    if isinstance(reply, Failed):
        texts = (text.replace("\0", " ").encode(errors="replace") for text in (reply.reason, reply.advice or ""))
        flags = reply.fatal + 2 * reply.lacks_resources
        return bytes((_FAILED, flags)) + b"\0".join(text[:_LONGEST_REASON] for text in texts)
    match reply.payload:
        case PassResult() as result:
            return _encode_pass(result)
        case Evaluation() as evaluation:
            return _encode_evaluation(evaluation)
        case DigestValue(digest):
            return bytes((_RESULT,)) + _DIGEST.pack(digest)


def decode_reply(replica: str, item: Item, data: bytes) -> Reply | Failed:
    """Return the event for the bytes that `replica` has sent when it was asked for `item`.

    Raises:
        RunError: These bytes are not a reply.
    """
    try:
        if data[0] == _FAILED and data[1] <= 3:
            reason, advice = data[2:].decode(errors="replace").split("\0")
            return Failed(replica, item, reason, advice or None, bool(data[1] & 1), bool(data[1] & 2))
        if item.kind is Kind.PASS:
            return Reply(replica, item, _decode_pass(data))
        if item.kind is Kind.EVAL:
            return Reply(replica, item, _decode_evaluation(data))
        if data[0] != _RESULT:
            raise ValueError
        return Reply(replica, item, DigestValue(*_DIGEST.unpack(data[1:])))
    except (struct.error, ValueError, IndexError) as error:
        raise _no_reply(replica, data) from error


def encode_replies(replies: Sequence[Reply]) -> bytes:
    """Encode the results of all items of a request."""
    encoded = [encode_reply(reply) for reply in replies]
    if len(encoded) == 1:
        return encoded[0]
    return bytes((_SWEEP,)) + b"".join(_SIZE.pack(len(data)) + data for data in encoded)


def decode_replies(replica: str, items: Sequence[Item], data: bytes) -> list[Reply | Failed]:
    """Return an event for each item of a request, or a single `Failed` if the request has failed as a whole."""
    if len(items) == 1 or data[:1] == bytes((_FAILED,)):
        return [decode_reply(replica, items[0], data)]
    replies = []
    end = 1
    for item in items:
        start = end + _SIZE.size
        end = start + int.from_bytes(data[end:start], "little")
        replies.append(decode_reply(replica, item, data[start:end]))
    if data[0] != _SWEEP or end != len(data):
        raise _no_reply(replica, data)
    return replies


def _no_reply(replica: str, data: bytes) -> RunError:
    what = f"{len(data)} bytes from replica {replica} are not a valid reply"
    return RunError(what, advice="run the same version of Zoray everywhere")


def _encode_evaluation(sums: Evaluation) -> bytes:
    form = _NO_ACCURACY * (sums.correct is None) + _NO_SCORE * (sums.score_sum is None)
    body = _EVALUATION.pack(sums.loss_sum, sums.square_sum, sums.count, sums.correct or 0, sums.score_sum or 0.0)
    if sums.metrics:
        form += _HAS_METRICS
        body += _COUNT.pack(len(sums.metrics)) + b"".join(_METRIC.pack(*astuple(one)[1:]) for one in sums.metrics)
    if (cells := sums.class_counts) is not None:
        body += _SIZE.pack(len(cells)) + b"".join(CLASS_COUNT.pack(*cell) for cell in cells)
    return bytes((form,)) + body


def _decode_evaluation(data: bytes) -> Evaluation:
    form = data[0]
    if form & ~(_NO_ACCURACY | _NO_SCORE | _HAS_METRICS):
        raise ValueError
    loss_sum, square_sum, count, correct, score_sum = _EVALUATION.unpack_from(data, 1)
    sums = Evaluation(
        loss_sum, square_sum, count, None if form & _NO_ACCURACY else correct, None if form & _NO_SCORE else score_sum
    )
    at = 1 + _EVALUATION.size
    if form & _HAS_METRICS:
        starts = range(at + _COUNT.size, len(data), _METRIC.size)[: (number := _COUNT.unpack_from(data, at)[0])]
        sums = replace(sums, metrics=tuple(MetricSums("", *_METRIC.unpack_from(data, start)) for start in starts))
        at += _COUNT.size + number * _METRIC.size
    if len(data) == at:
        return sums
    (number,) = _SIZE.unpack_from(data, at)
    cells = tuple(CLASS_COUNT.iter_unpack(data[at + _SIZE.size :]))
    if len(cells) != number or not all(min(pair) >= NO_CLASS and 0 < count <= sums.count for *pair, count in cells):
        raise ValueError
    return replace(sums, class_counts=cells)


def _encode_pass(result: PassResult) -> bytes:
    parts = [bytes((_SPLIT,))] if result.is_split else []
    epsilons = () if result.epsilon is None else (result.epsilon,)
    for form, numbers in ((_EPSILON, epsilons), (_STATISTICS, result.statistics)):
        if numbers:
            parts.append(struct.pack(f"<BH{len(numbers)}f", form, len(numbers), *map(float32, numbers)))
    scale = result.scale
    noise = result.noise
    if (sketches := result.sketches) is None:
        parts.append(bytes((_RESULT,)))
    else:
        form = _BACKWARD
        if result.gradient_rms is not None and not result.slopes:
            form += _HAS_RMS
            scale = result.gradient_rms
        if result.spread is not None and not result.slopes:
            form += _HAS_SPREAD
            noise = result.spread
        sizes = _SKETCHES.pack(sketches.targets, len(sketches.scales), len(sketches.slopes))
        parts += [bytes((form,)), sizes, sketches.scales, sketches.slopes]
    seconds = (min(duration, _MOST_SECONDS) for duration in (result.apply_seconds, result.probe_seconds))
    parts.append(_PASS.pack(*map(float32, (scale, result.loss, noise, result.curvature)), *seconds))
    return b"".join([*parts, struct.pack(f"{len(result.slopes)}b", *result.slopes)])


def _decode_pass(data: bytes) -> PassResult:
    is_split = data[0] == _SPLIT
    epsilons, at = _decode_numbers(data, int(is_split), _EPSILON)
    statistics, at = _decode_numbers(data, at, _STATISTICS)
    form = data[at]
    at += 1
    sketches = None
    if form & ~(_HAS_RMS | _HAS_SPREAD) == _BACKWARD:
        targets, scale_bytes, slope_bytes = _SKETCHES.unpack_from(data, at)
        middle = at + _SKETCHES.size + scale_bytes
        at = middle + slope_bytes
        sketches = EncodedGradient(targets, data[middle - scale_bytes : middle], data[middle:at])
    elif form != _RESULT:
        raise ValueError
    scale, loss, noise, curvature, applying, probing = _PASS.unpack_from(data, at)
    slopes = struct.unpack_from(f"{len(data) - at - _PASS.size}b", data, at + _PASS.size)
    result = PassResult(
        slopes, scale, loss, noise, curvature, applying, probing, sketches, statistics, is_split=is_split
    )
    if form & _HAS_RMS:
        result = replace(result, scale=0.0, gradient_rms=scale)
    if form & _HAS_SPREAD:
        result = replace(result, noise=math.nan, spread=noise)
    return replace(result, epsilon=epsilons[0]) if epsilons else result


def _decode_numbers(data: bytes, at: int, form: int) -> tuple[tuple[float, ...], int]:
    """Read an optional list of floats that is tagged `form` at offset `at`. Return it, and the offset after it."""
    if data[at] != form:
        return (), at
    (count,) = struct.unpack_from("<H", data, at + 1)
    return struct.unpack_from(f"<{count}f", data, at + 3), at + 3 + 4 * count
