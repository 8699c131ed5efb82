"""A lead and its guests without replicas, whose mailboxes are in memory or in a folder."""

import asyncio
import time
from collections import Counter
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from actors.guests import host
from actors.guests.reception import Reception
from actors.metrics.status import Progress
from actors.transport import mail, records
from zoray.ledger.store.mail import GUESTS, MAX_SESSIONS, BucketMailboxes, FolderMailboxes, Mailboxes, MailError

KEYS = [f"guest-{number}/{'0' * 16}" for number in range(8)]


class Listed(Mailboxes):
    listing_interval = 0.05
    least_interval = 0.002
    most_polled = 2

    def __init__(self):
        self.contents = {}
        self.reads = Counter()
        self.listings = 0
        for key in KEYS:
            self.post(key, mail.Outbox(1, {}))

    def post(self, key, outbox):
        self.contents[key] = records.write_reply(outbox)

    def outboxes(self):
        self.listings += 1
        return {key: content.hex() for key, content in self.contents.copy().items()}

    def read(self, name, limit):
        key = name.removeprefix(f"{GUESTS}/")
        self.reads[key] += 1
        return self.contents.get(key)

    def write(self, name, content):
        pass

    def remove(self, names):
        for name in names:
            self.contents.pop(name.removeprefix(f"{GUESTS}/"), None)


async def until(happened):
    while not happened():
        await asyncio.sleep(0.005)


def test_it_reads_only_outboxes_that_have_changed_and_notices_silence(monkeypatch):
    boxes = Listed()
    journal = Mock(progress=Progress(0, 0))
    monkeypatch.setattr(mail, "SILENCE", 1e9)

    async def lead():
        reception = Reception(boxes, Mock(), Mock(holds=lambda: False), Mock(), journal, Mock())
        await until(lambda: boxes.listings > 10 and len(boxes.reads) == len(KEYS))
        boxes.post(KEYS[0], mail.Outbox(2, {}, farewell="bye"))
        await until(lambda: KEYS[0] not in boxes.contents)
        assert boxes.reads == {**dict.fromkeys(KEYS, 1), KEYS[0]: 2}
        monkeypatch.setattr(mail, "SILENCE", 0.0)
        await until(lambda: not boxes.contents)
        await reception.close()

    asyncio.run(lead())
    journal.warn.assert_not_called()


@pytest.mark.parametrize("most_polled", [2, 100], ids=["listed", "polled"])
def test_an_outage_is_not_the_silence_of_guests(monkeypatch, most_polled):
    ahead = 0.0
    failures = 0

    class Failing(Listed):
        is_down = False

        def check(self):
            nonlocal failures
            if self.is_down:
                failures += 1
                raise MailError("503")

        def outboxes(self):
            self.check()
            return super().outboxes()

        def read(self, name, limit):
            self.check()
            return super().read(name, limit)

    boxes = Failing()
    boxes.most_polled = most_polled
    boxes.listing_interval = 0.01
    for module in ("reception", "guest"):
        monkeypatch.setattr(f"actors.guests.{module}.time", SimpleNamespace(monotonic=lambda: time.monotonic() + ahead))

    async def lead():
        nonlocal ahead
        reception = Reception(boxes, Mock(), Mock(holds=lambda: False), Mock(), Mock(progress=Progress(0, 0)), Mock())
        await until(lambda: boxes.listings > 3 and len(boxes.reads) == len(KEYS))
        boxes.is_down = True
        await until(lambda: failures > 2 * len(KEYS))
        ahead += 2 * mail.SILENCE
        await until(lambda: failures > 5 * len(KEYS))
        boxes.is_down = False
        listings = boxes.listings
        await until(lambda: boxes.listings > listings + 5)
        assert len(boxes.contents) == len(KEYS)
        ahead += 2 * mail.SILENCE
        await until(lambda: not boxes.contents)
        await reception.close()

    asyncio.run(lead())


def test_the_files_of_one_guest_hide_no_other_and_the_lead_warns_of_them(tmp_path, monkeypatch):
    boxes = FolderMailboxes(tmp_path)
    boxes.write("guests/aaa/junk", b"")
    for number in range(1000):
        (tmp_path / f"guests/aaa/junk{number}").touch()
    monkeypatch.setattr("zoray.ledger.store.mail.MAX_NAMES", 2)
    for number in range(20):
        (tmp_path / f"guests/gone-{number}").mkdir()
    boxes.write(mail.outbox_of(KEYS[0]), records.write_reply(mail.Outbox(1, {})))
    assert KEYS[0] in boxes.outboxes() and len(boxes.outboxes()) == MAX_SESSIONS + 2
    journal = Mock(progress=Progress(0, 0))

    async def lead():
        reception = Reception(boxes, Mock(), Mock(holds=lambda: False), Mock(), journal, Mock())
        await until(lambda: journal.say.called)
        await reception.close()

    asyncio.run(lead())
    assert "guests/aaa/" in journal.warn.call_args.args[0] and "guest-0" in journal.say.call_args.args[0]


def guest_of(boxes, monkeypatch):
    replicas = Mock(
        keep_alive=asyncio.Event().wait,
        is_leaving=False,
        error=None,
        offer={},
        progress={},
        standing={},
        carry_out=AsyncMock(),
    )
    monkeypatch.setattr(host, "OwnReplicas", Mock(return_value=replicas))
    return host.GuestHost(Mock(mailboxes=lambda: boxes), Mock(), "desk", Mock(), Mock())


@pytest.mark.slow
def test_a_guest_that_is_turned_away_leaves_no_outbox(tmp_path, monkeypatch):
    boxes = FolderMailboxes(tmp_path)

    async def join():
        running = asyncio.create_task(guest_of(boxes, monkeypatch).run())
        await until(boxes.outboxes)
        refusals = dict.fromkeys(boxes.outboxes(), mail.GuestOrders(refusal="no"))
        boxes.write(mail.CURRENT, records.write_reply(mail.Orders("token", refusals, b"")))
        await running

    with pytest.raises(host.TurnedAway):
        asyncio.run(join())
    assert not boxes.outboxes()


@pytest.mark.slow
def test_on_google_cloud_storage_no_mailbox_is_written_twice_in_a_second(monkeypatch):
    writes = {"orders": [], "guests": []}
    client = Mock(first_files=lambda *_: {}, read=lambda *_: None)
    client.write = lambda path, content: writes[path.split("/")[2]].append(time.monotonic())
    monkeypatch.setattr("zoray.ledger.store.mail.connect", lambda address: client)
    on_s3 = BucketMailboxes("s3://bucket/run")
    on_s3.write(mail.CURRENT, b"")
    assert on_s3.pause_before(mail.CURRENT) == 0
    writes["orders"].clear()

    async def both():
        guest = guest_of(BucketMailboxes("gs://bucket/run"), monkeypatch)
        running = asyncio.create_task(guest.run())
        reception = Reception(BucketMailboxes("gs://bucket/run"), Mock(), Mock(), Mock(), Mock(), Mock())
        reception._message = lambda *_, **__: b""
        for count in (1, 2):
            reception.announce()
            await until(lambda count=count: len(writes["orders"]) == count and writes["guests"])
            guest.leave("bye")
        await asyncio.gather(reception.close(), running)

    asyncio.run(both())
    assert len(writes["orders"]) == 3 and len(writes["guests"]) == 2
    assert all(later - earlier >= 0.99 for times in writes.values() for earlier, later in pairwise(times))


def test_a_guests_progress_reaches_its_link_once_and_in_one_short_line():
    boxes = Listed()
    boxes.contents.clear()
    fleet = Mock()
    fleet.members = Mock(avoided=(), guests={}, all_owners=("",), next_name=lambda *_: "r1")
    boxes.post(
        KEYS[0],
        mail.Outbox(
            1, {"r0": 1}, progress={"r0": (0, "10\nrows" + " and" * 500)}, standing={"r0": ["stands\nhere", "too many"]}
        ),
    )

    async def lead():
        reception = Reception(
            boxes, Mock(sites=None), Mock(holds=lambda: False), fleet, Mock(progress=Progress(0, 0)), Mock()
        )
        await until(lambda: fleet.receive.called)
        (link,) = fleet.receive.call_args.args
        (line,) = await link.take_progress_notes()
        assert "\n" not in line and "rows" in line and len(line) <= 300
        assert not await link.take_progress_notes()
        assert await link.standstill() == ["stands here"]
        await reception.close()

    asyncio.run(lead())
