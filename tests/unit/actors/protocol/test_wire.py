"""Requests and answers survive the wire, and take as few bytes as promised."""

from __future__ import annotations

import math

import pytest

from actors.protocol.messages import DigestValue, Failed, Item, Reply
from actors.protocol.wire import decode_reply, decode_request, encode_reply, encode_request, missing_commits
from zoray.errors import LedgerError, RunError
from zoray.ledger.commits import Commit, make_commit
from zoray.ledger.evaluation import Evaluation
from zoray.spsa.methods.probes import ProbeResult
from zoray.step.records import NO_SLOPE, Kind, PassResult

PASS = Item(Kind.PASS, 2**32 - 1, 15)
ANSWERS = [
    Reply("r1", PASS, PassResult((-127, 3, NO_SLOPE), 0.5, 2.0, 0.25, 3.0, 0.125, 2.0)),
    Reply("r1", PASS, PassResult((NO_SLOPE,), 0.0, math.nan, apply_seconds=65504.0)),
    Reply("r1", Item(Kind.EVAL, 3, 7), Evaluation(0.1, 0.2, 3, 2, 0.3)),
    Reply("r1", Item(Kind.SNAPSHOT, 3), DigestValue(2**64 - 1)),
    Reply("r1", Item(Kind.DIGEST, 0), DigestValue(0)),
    Failed("r1", PASS, "RuntimeError: größer als erlaubt"),
]


def chain(count: int) -> list[Commit]:
    commits, previous = list[Commit](), bytes(32)
    for step in range(count):
        commits.append(make_commit(step, 0.5, 1.0, 2.0, range(-8, 8), previous, (1.0, 2.0)))
        previous = commits[-1].hash
    return commits


@pytest.mark.parametrize("answer", ANSWERS, ids=str)
def test_messages_arrive_as_they_were_sent(answer: Reply | Failed) -> None:
    found = decode_reply("r1", answer.item, encode_reply(answer))
    assert repr(found) == repr(answer), "as text, because NaN differs from itself"
    assert decode_request(encode_request(answer.item, b"records")) == (answer.item, b"records")


@pytest.mark.parametrize("directions", [1, 16])
def test_a_pass_takes_one_byte_per_direction_and_30_more(directions: int) -> None:
    answer = Reply("r1", PASS, PassResult((-127,) * directions, 0.5, 2.0))
    assert len(encode_request(PASS)) + len(encode_reply(answer)) == 30 + directions


def test_slopes_are_rounded_to_a_byte_and_the_rest_is_averaged() -> None:
    measured = [(25.4, 2.0, 3.0), (math.nan, math.inf, None), (-0.31, 4.0, 4.0)]
    results = [ProbeResult(7, 8 + k, slope, loss, noise) for k, (slope, loss, noise) in enumerate(measured)]
    one, missing, other = PassResult.of(results, 0.25, 0.75).probes(7, 8)
    assert [(each.step, each.direction) for each in (one, missing, other)] == [(7, 8), (7, 9), (7, 10)]
    assert (one.slope, other.slope) == pytest.approx((25.4, -0.4)) and math.isnan(missing.slope)
    assert one.loss == 3.0 and one.noise == pytest.approx(math.sqrt(12.5))


@pytest.mark.parametrize("slopes", [(0.0, 0.0), (1e-44, -3e-45), (3e38, 1.0), (math.inf, math.nan)])
def test_slopes_of_any_size_fit(slopes: tuple[float, ...]) -> None:
    found = PassResult.of([ProbeResult(0, k, slope, 1.0) for k, slope in enumerate(slopes)])
    for before, after in zip(slopes, found.probes(0, 0), strict=True):
        assert after.slope == pytest.approx(before, abs=3e36) if math.isfinite(before) else math.isnan(after.slope)


@pytest.mark.parametrize("data", [b"", b"\0" * 12, b"\2" + b"\0" * 25, bytes([9]) + bytes(36)])
def test_nonsense_is_no_reply(data: bytes) -> None:
    with pytest.raises(RunError, match="bytes from replica r1"):
        decode_reply("r1", PASS, data)


def test_replica_takes_the_commits_it_lacks_in_order() -> None:
    commits = chain(6)
    for start in range(6):
        for stop in range(start, 7):
            for held in range(6):
                records = b"".join(commit.encode() for commit in commits[start:stop])
                head = commits[held - 1].hash if held else bytes(32)
                found = list(missing_commits(records, held, head))
                assert found == (commits[held:stop] if held >= start else [])


def test_commits_of_another_run_and_damaged_ones_are_refused() -> None:
    records = b"".join(commit.encode() for commit in chain(2))
    for data, head in ((records, bytes(31) + b"\1"), (records[:-1], bytes(32)), (records[:-70], bytes(32))):
        with pytest.raises(LedgerError):
            list(missing_commits(data, 0, head))
