"""Work items and their results as bytes, little endian, without padding.

    request:  u8 kind | u32 step | u32 part | records of the commits that the replica lacks
    reply:    u8 1 if the item failed, 2 for a backward pass, 3 for a pass with statistics, 4 with an epsilon, else 0
        pass:              f32 scale, loss, noise, curvature; f16 seconds of applying commits, seconds of the pass;
                           i8 slope of each direction, in units of the scale
        backward pass:     u32 targets, bytes of scales, bytes of slopes; f32 RMS of the gradient, spread; scales;
                           slopes; then the result of a pass, with no direction or a hybrid's one
        with statistics:   u16 their number; f32 each; then the reply without them
        with an epsilon:   f32; then the reply without it
        evaluation:        f64 sum of losses, f64 sum of squares, u32 count, u32 correct, f64 sum of scores
        snapshot, digest:  u64 digest
        failed:            u8 flags (1 fatal, 2 lacks resources); reason and advice in UTF-8, with a 0 between them

A pass takes 30 bytes and one for each of its directions, request and reply together. All other requests are in
`zoray._core.transport.records`.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from dataclasses import replace

from zoray._core.evaluation import Evaluation
from zoray._core.ledger.commits import HEADER_SIZE, Commit, float32, read_header
from zoray._core.protocol.messages import DigestValue, Failed, Item, Kind, Payload, Reply
from zoray._core.records import PassResult, PassSketches
from zoray.errors import RunError

_ITEM = struct.Struct("<BII")
_PASS = struct.Struct("<4f2e")
_SKETCHES = struct.Struct("<3I2f")
_EPSILON = struct.Struct("<f")
_MOST_SECONDS = 65504.0  # in 16 bits
_EVALUATION = struct.Struct("<2d2Id")
_DIGEST = struct.Struct("<Q")
_LONGEST_REASON = 4096


def encode_request(item: Item, records: bytes = b"") -> bytes:
    """Encode a request for `item`; `records` are encoded commits, one after the other."""
    return _ITEM.pack(*item) + records


def decode_request(data: bytes) -> tuple[Item, bytes]:
    """Return the item and the records of a request."""
    kind, step, part = _ITEM.unpack_from(data)
    return Item(Kind(kind), step, part), data[_ITEM.size :]


def missing_commits(records: bytes, held: int, head: bytes) -> Iterator[Commit]:
    """Yield the commits among `records` that a replica at step `held` lacks, each checked against the chain.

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
        return bytes((1, flags)) + b"\0".join(text[:_LONGEST_REASON] for text in texts)
    match reply.payload:
        case PassResult(epsilon=float(epsilon)):
            rest = encode_reply(replace(reply, payload=replace(reply.payload, epsilon=None)))
            return b"\4" + _EPSILON.pack(float32(epsilon)) + rest
        case PassResult(statistics=numbers) if numbers:
            rest = encode_reply(replace(reply, payload=replace(reply.payload, statistics=())))
            return struct.pack(f"<BH{len(numbers)}f", 3, len(numbers), *map(float32, numbers)) + rest
        case PassResult(slopes, scale, loss, noise, curvature, applying, probing, sketches):
            seconds = (min(duration, _MOST_SECONDS) for duration in (applying, probing))
            body = _PASS.pack(*map(float32, (scale, loss, noise, curvature)), *seconds)
            body += struct.pack(f"{len(slopes)}b", *slopes)
            if sketches is not None:
                figures = (reply.payload.gradient_rms, reply.payload.spread)
                rounded = (math.nan if figure is None else float32(figure) for figure in figures)
                sizes = _SKETCHES.pack(sketches.targets, len(sketches.scales), len(sketches.slopes), *rounded)
                return b"".join((b"\2", sizes, sketches.scales, sketches.slopes, body))
        case Evaluation(loss_sum, square_sum, count, correct, score_sum):
            body = _EVALUATION.pack(loss_sum, square_sum, count, correct, score_sum)
        case DigestValue(digest):
            body = _DIGEST.pack(digest)
    return b"\0" + body


def decode_reply(replica: str, item: Item, data: bytes) -> Reply | Failed:
    """Return the event for the bytes that `replica` has sent when it was asked for `item`.

    Raises:
        RunError: These bytes are not a reply.
    """
    try:
        form = data[:1]
        if form == b"\1" and b"\0" <= data[1:2] <= b"\3":
            reason, advice = data[2:].decode(errors="replace").split("\0")
            return Failed(replica, item, reason, advice or None, bool(data[1] & 1), bool(data[1] & 2))
        if form in (b"\2", b"\3", b"\4") and item.kind is Kind.PASS:
            return Reply(replica, item, _decode_with_epsilon(data))
        if form != b"\0":
            raise ValueError
        return Reply(replica, item, _decode_payload(item.kind, data[1:]))
    except (struct.error, ValueError) as error:
        what = f"{len(data)} bytes from replica {replica} are not a valid reply"
        raise RunError(what, advice="run the same version of Zoray everywhere") from error


def _decode_pass(body: bytes, sketches: PassSketches | None = None) -> PassResult:
    slopes = struct.unpack(f"{len(body) - _PASS.size}b", body[_PASS.size :])
    scale, loss, noise, curvature, applying, probing = _PASS.unpack_from(body)
    return PassResult(slopes, scale, loss, noise, curvature, applying, probing, sketches)


def _decode_backward_pass(data: bytes) -> PassResult:
    targets, scale_bytes, slope_bytes, *figures = _SKETCHES.unpack_from(data, 1)
    scales = 1 + _SKETCHES.size
    slopes = scales + scale_bytes
    end = slopes + slope_bytes
    result = _decode_pass(data[end:], PassSketches(targets, data[scales:slopes], data[slopes:end]))
    rms, spread = (None if math.isnan(figure) else figure for figure in figures)
    return replace(result, gradient_rms=rms, spread=spread)


def _decode_with_epsilon(data: bytes) -> PassResult:
    if data[:1] != b"\4":
        return _decode_with_statistics(data)
    (epsilon,) = _EPSILON.unpack_from(data, 1)
    return replace(_decode_with_statistics(data[1 + _EPSILON.size :]), epsilon=epsilon)


def _decode_with_statistics(data: bytes) -> PassResult:
    statistics: tuple[float, ...] = ()
    if data[:1] == b"\3":
        (count,) = struct.unpack_from("<H", data, 1)
        statistics = struct.unpack_from(f"<{count}f", data, 3)
        data = data[3 + 4 * count :]
    if data[:1] not in (b"\0", b"\2"):
        raise ValueError
    result = _decode_backward_pass(data) if data[:1] == b"\2" else _decode_pass(data[1:])
    return replace(result, statistics=statistics)


def _decode_payload(kind: Kind, body: bytes) -> Payload:
    if kind is Kind.PASS:
        return _decode_pass(body)
    if kind is Kind.EVAL:
        return Evaluation(*_EVALUATION.unpack(body))
    return DigestValue(*_DIGEST.unpack(body))
