"""What goes through Ray's object store: each large commit once, and the slices of a pass in place of its bytes."""

from dataclasses import replace

import pytest
import ray

from actors.cluster import objects
from actors.protocol.messages import Failed, Item, Reply
from actors.protocol.wire import decode_replies, decode_reply, encode_replies, encode_reply
from actors.transport.records import MalformedRecord, write_error
from tests.support.summing import BLOCKS, messages
from zoray.ledger.commits import RoundedSlopes, make_commit
from zoray.step.codecs.slices import Cut, joined
from zoray.step.records import NOT_FINITE, Kind

ITEM = Item(Kind.PASS, 3, 1)
CUT = Cut(2, (0, 5, BLOCKS))


class Stored:
    def __init__(self, value):
        self.value = value


@pytest.fixture
def stored(monkeypatch):
    """The objects that were put, in a store without Ray. Reading one whose value is an error raises it."""
    puts = []

    def get(reference, timeout):
        if isinstance(reference.value, Exception):
            raise reference.value
        return reference.value

    monkeypatch.setattr(ray, "ObjectRef", Stored)
    monkeypatch.setattr(ray, "put", lambda value: puts.append(Stored(value)) or puts[-1])
    monkeypatch.setattr(ray, "get", get)
    monkeypatch.setattr(ray, "wait", lambda references, **_: ([one for one in references if one.value], []))
    return puts


def record(step, blocks=4000, loss=1.0):
    slopes = RoundedSlopes(2, bytes(blocks), bytes(32 * blocks))
    return make_commit(step, 0.0, 1.0, loss, (), bytes(32), slopes=slopes).encode()


def test_a_large_commit_is_stored_once_whatever_each_replica_lacks(stored):
    commits = objects.SharedCommits()
    for lacked in ([4], [3, 4], [4], [4, 5], [3, 4, 5]):
        data = b"".join(map(record, lacked))
        assert b"".join(reference.value for reference in commits.references(data, delay=1)) == data
    assert len(stored) == 3
    after_a_rollback = record(4, loss=2.0)
    assert [reference.value for reference in commits.references(after_a_rollback, 1)] == [after_a_rollback]
    assert commits.references(record(6, blocks=10), 1) == commits.references(b"", 1) == []


def test_the_coordinator_gets_the_figures_of_a_pass_and_a_reducer_its_blocks(stored):
    (result,) = messages(1)
    result = replace(result, statistics=(1.0, 2.0), spread=0.5)
    data, held = objects.split_reply([ITEM], encode_reply(Reply("", ITEM, result)), CUT)
    summary, place = held[0]
    received = objects.with_handle(decode_reply("r0", ITEM, data), CUT, summary, place).payload
    assert len(data) < 50 and repr(replace(received, sketches=result.sketches)) == repr(result)
    assert (received.sketches.targets, received.sketches.sizes) == (result.sketches.targets, result.sketches.sizes)
    own = joined(CUT, objects.fetch({7: (place, range(2))}, 1.0)[7], range(4, 9))
    assert (own.scales, own.slopes) == (result.sketches.scales[4:9], result.sketches.slopes[4 * 32 : 9 * 32])
    for parts in ((CUT, b"nonsense", place), (CUT, summary, None), (None, summary, place)):
        with pytest.raises(MalformedRecord):
            objects.with_handle(decode_reply("r0", ITEM, data), *parts)


def test_replies_without_a_gradient_of_the_right_size_stay_whole(stored):
    outcomes = [Reply("", ITEM, NOT_FINITE), Reply("", ITEM, messages(1, bits=4)[0]), Failed("", ITEM, "it broke")]
    for data in [*map(encode_reply, outcomes), write_error(ValueError())]:
        assert objects.split_reply([ITEM], data, CUT) == (data, {})
    assert not stored


def test_each_pass_of_a_pipelines_sweep_leaves_its_gradient_behind(stored):
    items = [ITEM._replace(part=part) for part in range(3)]
    first, last = messages(2)
    replies = [Reply("", *pair) for pair in zip(items, (first, NOT_FINITE, last), strict=True)]
    data, held = objects.split_reply(items, encode_replies(replies), CUT)
    assert list(held) == [0, 2] and [reply.item for reply in decode_replies("r0", items, data)] == items
    own = joined(CUT, objects.fetch({7: (held[2][1], range(2))}, 1.0)[7], range(4, 9))
    assert len(data) < 200 and own.scales == last.sketches.scales[4:9]


def test_a_reducer_tells_lost_slices_from_malformed_ones(stored):
    dead = ray.exceptions.RayError()
    never_arrives = None
    places = [objects.hold([b"a", last]) for last in (b"b", dead, never_arrives)]
    places += [Stored(dead), Stored("no list"), objects.hold([b"a"])]
    fetched = objects.fetch({key: (place, range(2)) for key, place in enumerate(places)}, 0.2)
    assert fetched == {0: [b"a", b"b"], 4: [], 5: []}
