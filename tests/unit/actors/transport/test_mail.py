"""The mailboxes of guests: whatever is in one, its reader gets a message or a refusal, and runs nothing."""

import json
import os
import pickle
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actors.transport import mail, records
from actors.transport.mail import Answer, GuestOrders, Order, Orders, Outbox, Polls
from tests.support.journal import CONFIG
from zoray.ledger.commits import make_commit
from zoray.ledger.log import Ledger
from zoray.ledger.store.mail import FolderMailboxes, MailError

OUTBOX = Outbox(3, {"r0": 1, "r1@north": 2}, (Answer(7, (b"\0ab", b""), (b"R",)), Answer(8, error=b"x")), "bye")
ORDERS = Orders("t", {"desk/01": GuestOrders((Order(7, "r0", (b"a",), step=2, head=bytes(32)),), {"r1": "why"})}, b"R")
SEEDED = settings(derandomize=True, max_examples=100, database=None)

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters(), max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["$bytes", "$items", "number", "replies", "r0", "header"]), inner, max_size=2)
    ),
    max_leaves=5,
)


def read_or_refuse(data):
    try:
        outbox = mail.read_outbox(data)
    except records.MalformedRecord as error:
        assert error.what.isprintable() and len(error.what) < 3000
        return
    assert 0 <= outbox.sequence < 2**63 and all(type(width) is int and width > 0 for width in outbox.replicas.values())
    assert all(type(reply) is bytes for answer in outbox.answers for reply in answer.replies)
    assert "\x1b" not in outbox.farewell and outbox.farewell.encode() is not None


def test_messages_arrive_as_they_were():
    assert mail.read_outbox(records.write_reply(OUTBOX)) == OUTBOX
    assert mail.read_orders(records.write_reply(ORDERS)) == ORDERS


@pytest.mark.slow
@SEEDED
@given(st.integers(0, 400), st.integers(0, 8), st.binary(max_size=4))
def test_any_damage_to_an_outbox_is_refused_or_harmless(start, length, inserted):
    data = bytearray(records.write_reply(OUTBOX))
    start %= len(data)
    data[start : start + length] = inserted
    read_or_refuse(bytes(data))


@pytest.mark.slow
@SEEDED
@given(st.sampled_from(["sequence", "replicas", "answers", "farewell"]), JSON, st.binary(max_size=3))
def test_any_value_in_an_outbox_is_refused_or_harmless(key, value, blobs):
    text = json.dumps(["reply", {"sequence": 1, "replicas": {}, key: value}]).encode()
    read_or_refuse(b"R" + struct.pack("<I", len(text)) + text + blobs)


class Bomb:
    def __reduce__(self):
        return pytest.fail, ("it was unpickled",)


@pytest.mark.parametrize(
    "data",
    [
        pickle.dumps(Bomb()),
        b"",
        records.write_reply(Outbox(1, {"r0": 1024, "r1": 1})),
        records.write_reply(Outbox(1, {"../r0": 1})),
        records.write_reply(Outbox(1, {}, farewell="x" * (5 << 20))),
        records.write_reply(Outbox(1, {}, (Answer(1, (b"",), stored={1: 10}),))),
        records.write_reply(Outbox(1, {}, (Answer(1, (b"",), stored={"../../config.yaml": 10}),))),
        b"R" + struct.pack("<I", 10**5) + b"[" * 10**5,
    ],
    ids=["pickle", "empty", "processes", "name", "long text", "no place", "path", "deep"],
)
def test_these_are_no_outboxes(data):
    with pytest.raises(records.MalformedRecord):
        mail.read_outbox(data)


def test_a_guest_parses_no_request_that_has_a_configuration():
    with pytest.raises(records.MalformedRecord):
        records.read_request(records.write_request(records.Load("r0", CONFIG, "/", 0, None, "")), mail.GUEST_REQUESTS)


def test_a_folder_gives_no_more_than_the_limit_and_follows_no_link_or_pipe(tmp_path):
    boxes = FolderMailboxes(tmp_path)
    boxes.write("guests/desk/large", bytes(100))
    (tmp_path / "secret").write_text("secret")
    (tmp_path / "guests/desk/link").symlink_to(tmp_path / "secret")
    os.mkfifo(tmp_path / "guests/desk/pipe")
    assert list(boxes.outboxes()) == ["desk/large", "desk/link", "desk/pipe"]
    assert [boxes.read(f"guests/desk/{name}", 10) for name in ("large", "link", "pipe", "no")] == [
        bytes(11),
        b"",
        b"",
        None,
    ]
    with pytest.raises(MailError):
        FolderMailboxes(tmp_path / "deleted").write("guests/desk/one", b"")
    assert not (tmp_path / "deleted").exists()


def test_a_reader_follows_a_ledger_and_notices_a_cut(tmp_path):
    def append(loss):
        writer.append(make_commit(writer.next_step, 0.5, 1.0, loss, b"\1", writer.head))

    with Ledger.create(tmp_path, {}) as writer, Ledger.open(tmp_path) as reader:
        append(1.0)
        append(2.0)
        assert reader.follows(2, writer.head) and reader.records(0, 2) == writer.records(0, 2)
        assert not reader.follows(3, writer.head)
        removed = writer.head
        writer.cut(0)
        for loss in (3.0, 2.0, 1.0):
            append(loss)
        assert not reader.follows(3, writer.head) and not reader.follows(2, removed)


@pytest.mark.parametrize("wait", [0.3, 4.0])
def test_polls_learn_when_a_message_comes(wait):
    polls = Polls(least=0.1, growth=0.5)
    costs = []
    for _ in range(12):
        polls.begin(0.0)
        count = 1
        while (at := polls.next_poll(longest=1.0)) < wait:
            polls.missed(at)
            count += 1
        polls.arrived()
        costs.append((count, at - wait))
    assert all(count <= 4 and delay <= 0.15 for count, delay in costs[-3:]), costs


def test_one_long_wait_after_the_other_does_not_make_a_guest_late():
    polls = Polls(least=0.1, growth=0.5)
    for wait in (6.0, 6.0, 6.0, 0.5):
        polls.begin(0.0)
        while (at := polls.next_poll(longest=1.0, longest_before=0.4)) < wait:
            polls.missed(at)
        polls.arrived()
    assert at - wait <= 0.4
