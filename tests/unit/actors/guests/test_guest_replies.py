"""Large messages between a real lead and a real guest, and several orders for one replica."""

import asyncio
import secrets
import threading
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from actors.guests.link import most_pass_bytes
from actors.guests.uploads import Replies
from actors.protocol.messages import Item
from actors.transport import mail, records
from tests.support.visit import LLAMA_8B, LLAMA_70B, Visit, carry_large_adapter, fingerprint, follow_a_cut, until
from zoray.errors import ResourceError
from zoray.ledger.store.mail import MAX_SESSIONS, FolderMailboxes, MailError
from zoray.run.folder import RunFolder
from zoray.step.records import Kind

WEIGHTS = 2 << 20
"""A pass has 540 kB."""

KEY = f"desk/{'0' * 16}"


@pytest.fixture
def store(tmp_path):
    (tmp_path / "ledger").mkdir()
    return RunFolder(tmp_path).store


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weights", "shards", "passes"),
    [
        (WEIGHTS, 2, 5),
        pytest.param(64 * LLAMA_8B, 1, 2, marks=pytest.mark.slow, id="8B at r=64"),
        pytest.param(16 * LLAMA_70B, 8, 8, marks=pytest.mark.release, id="70B at r=16"),
    ],
)
def test_a_large_pass_is_stored_once_and_deleted_and_a_large_commit_arrives(store, weights, shards, passes):
    with store.create_ledger({}) as ledger:
        asyncio.run(carry_large_adapter(Visit(store, weights, shards), ledger, passes))


@pytest.mark.slow
def test_a_large_trainable_file_goes_both_ways(store):
    visit = Visit(store, WEIGHTS, shards=2)
    visit.trainable_file = secrets.token_bytes(1 << 10) * (70 << 10)

    async def run():
        async with visit.joined() as link:
            made = await link.ask(records.MakeTrainableFile())
            assert fingerprint(made[0]) == fingerprint(visit.trainable_file) and not made[1]
            with suppress(records.MalformedRecord):  # this replica has no handshake to reply with
                await link.ask(records.Identify(made[0], False))
            assert visit.received == [fingerprint(visit.trainable_file)]

    asyncio.run(run())
    assert store.names("orders") == ["current"] and not visit.stored()


def test_a_replica_goes_on_during_an_upload_and_its_answers_keep_their_order(store):
    visit = Visit(store, WEIGHTS, delay=1)
    may_upload = threading.Event()

    async def run():
        async with visit.joined() as link:
            write = visit.guest_boxes.write
            visit.guest_boxes.write = lambda name, data: (
                ("/replies/" not in name or may_upload.wait()) and write(name, data)
            )
            done = []
            tasks = [visit.work(link, 0, 2), visit.work(link, 0, 1, kind=Kind.DIGEST), visit.work(link, 1, 1)]
            for task in tasks:
                task.add_done_callback(done.append)
            try:
                await until(lambda: len(visit.begun) == 4)
                await until(lambda: len(_orders(visit)) == 2)  # the lead has read the digest
                assert not done
            finally:
                may_upload.set()
            await asyncio.wait(tasks)
            assert done == tasks and [outcome.item for task in tasks for outcome in task.result()] == visit.begun

    asyncio.run(run())


def _orders(visit):
    (guest,) = visit.reception._guests.values()
    return guest.orders().orders


@pytest.mark.slow
def test_with_a_delay_a_busy_guest_reads_its_next_order_and_the_commit_for_it(store, monkeypatch):
    visit = Visit(store, WEIGHTS, delay=1)
    first = Item(Kind.PASS, 1)

    async def run(ledger):
        visit.held[first] = asyncio.Event()
        read = []
        records_of = type(ledger).records
        monkeypatch.setattr(
            type(ledger), "records", lambda self, *steps: read.append(steps) or records_of(self, *steps)
        )
        async with visit.joined() as link:
            running = visit.work(link, 1, 1)
            await until(lambda: visit.begun)
            commit = visit.commit(ledger)
            waiting = visit.work(link, 2, 1, commit)
            await asyncio.wait_for(until(lambda: read), mail.HEARTBEAT / 2)
            assert visit.begun == [first] and not visit.received
            visit.held[first].set()
            assert visit.are_right([*await running, *await waiting])
            assert visit.are_right(await visit.work(link, 1, 2))  # the replica is further than this order says
            assert visit.received == [fingerprint(commit)]

    with store.create_ledger({}) as ledger:
        asyncio.run(run(ledger))


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 1])
def test_a_guest_that_can_get_no_further_order_does_not_poll(store, delay):
    visit = Visit(store, WEIGHTS, delay=delay)

    async def run():
        visit.held[Item(Kind.PASS, 0)] = asyncio.Event()
        async with visit.joined() as link:
            tasks = [visit.work(link, step, 1) for step in range(1 + delay)]
            await until(lambda: visit.begun)
            polls = visit.reads["guest"][mail.CURRENT]
            await asyncio.sleep(0.6)
            assert visit.reads["guest"][mail.CURRENT] == polls
            visit.held[Item(Kind.PASS, 0)].set()
            await asyncio.gather(*tasks)

    asyncio.run(run())


@pytest.mark.slow
def test_a_guest_that_leaves_delivers_its_pass_and_begins_no_other(store):
    visit = Visit(store, WEIGHTS, delay=1)
    may_download = threading.Event()

    async def run():
        visit.held[Item(Kind.PASS, 0)] = asyncio.Event()
        async with visit.joined() as link:
            read = visit.lead_boxes.read
            visit.lead_boxes.read = lambda name, size: (
                ("/replies/" not in name or may_download.wait()) and read(name, size)
            )
            running, waiting = visit.work(link, 0, 3), visit.work(link, 1, 1)
            try:
                await until(lambda: visit.begun)
                visit.host.leave("bye")
                visit.held[Item(Kind.PASS, 0)].set()
                await visit.running
                await until(lambda: "bye" in str(visit.reception.journal.say.call_args))
                assert not visit.fleet.end.called
            finally:
                may_download.set()
            visit.fleet.end.side_effect = lambda *_, **__: visit.said.append(running.done())
            assert len(await running) == len(visit.begun) == 1 and visit.are_right(running.result())
            with pytest.raises(ConnectionError):
                await waiting
            await until(lambda: not visit.boxes.outboxes())
            assert visit.said[-1] is True

    asyncio.run(run())


@pytest.mark.slow
def test_a_replica_that_is_dismissed_in_a_rollback_runs_none_of_its_waiting_orders(store, monkeypatch):
    monkeypatch.setattr(mail, "HEARTBEAT", 0.1)  # a guest with all its orders reads no sooner
    visit = Visit(store, WEIGHTS, delay=1)

    async def run():
        visit.held[Item(Kind.PASS, 0)] = asyncio.Event()
        async with visit.joined() as link:
            tasks = [visit.work(link, step, 2) for step in range(2)]
            await until(lambda: visit.begun)
            link.reason = "the run goes back"
            link.release(healthy=True)
            assert all(type(error) is ConnectionError for error in await asyncio.gather(*tasks, return_exceptions=True))
            await until(lambda: any(link.reason in line for line in visit.said))
            visit.held[Item(Kind.PASS, 0)].set()
            await until(lambda: visit.fleet.receive.call_count == 2)
            assert len(visit.begun) == 1

    asyncio.run(run())


@pytest.mark.slow
def test_the_orders_of_a_lead_that_is_gone_are_dropped_and_leave_nothing(store):
    visit = Visit(store, WEIGHTS, delay=1)

    async def run():
        visit.held[Item(Kind.PASS, 0, 1)] = asyncio.Event()
        async with visit.joined() as link:
            task = visit.work(link, 0, 3)
            await until(lambda: len(visit.begun) == 2 and visit.stored())
            await visit.reception.close()
            assert not visit.stored()
            await until(lambda: not visit.host.has_lead)
            visit.held[Item(Kind.PASS, 0, 1)].set()
            visit.host.leave("the run has ended")
            await visit.running
            visit.host.remove_outbox()
            assert len(visit.begun) == 2 and not visit.boxes.outboxes()
            visit.reception.close = lambda: asyncio.sleep(0)
            task.cancel()

    asyncio.run(run())


@pytest.mark.slow
def test_requests_for_a_large_reply_are_repeated(store):
    visit = Visit(store, WEIGHTS)

    def failing_once(function):
        faults = [MailError("503")]

        def call(name, argument):
            if "/replies/" in name and faults:
                raise faults.pop()
            return function(name, argument)

        return call

    async def run():
        async with visit.joined() as link:
            visit.guest_boxes.write = failing_once(visit.guest_boxes.write)
            visit.lead_boxes.read = failing_once(visit.lead_boxes.read)
            assert visit.are_right(await visit.work(link, 0, 1))

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stored", "reads"),
    [
        ({0: 2 * WEIGHTS}, 0),
        ({0: 10, 1: 10}, 0),
        pytest.param({0: 10}, 1, marks=pytest.mark.slow),
        pytest.param({0: WEIGHTS // 3}, 1, marks=pytest.mark.slow),
    ],
    ids=["too large", "too many", "longer than it says", "shorter than it says"],
)
def test_a_guest_whose_stored_replies_are_not_those_of_a_pass_is_turned_away(store, monkeypatch, stored, reads):
    visit = Visit(store, WEIGHTS)
    added_to = Replies.added_to

    async def lying(replies, answer):
        return replace(await added_to(replies, answer), replies=(b"",) * len(stored), stored=stored)

    async def run():
        async with visit.joined() as link:
            monkeypatch.setattr(Replies, "added_to", lying)
            with pytest.raises(records.MalformedRecord):
                await visit.work(link, 0, 1)
            await until(lambda: visit.fleet.end.called)

    asyncio.run(run())
    assert sum("/replies/" in name for name in visit.reads["lead"]) == reads and not visit.stored()


def test_the_bound_of_a_pass_is_near_its_size_also_with_many_small_parameters(store):
    config = Visit(store, WEIGHTS).config
    assert 33 * 30_000 < most_pass_bytes(config, {"sketches": [[1, 1, 1.0]] * 30_000}) < 44 * 30_000
    assert 43.2e6 < most_pass_bytes(config, Visit(store, 64 * LLAMA_8B).header) < 44e6


def test_many_small_replies_do_not_overfill_the_outbox():
    async def run():
        replies = Replies(lambda *_: asyncio.sleep(0, True), lambda: replies.size)
        for _ in range(100):
            replies.add(bytes(150_000))
        return await replies.added_to(mail.Answer(1))

    answer = asyncio.run(run())
    assert 150_000 < answer.size < mail.MAX_OUTBOX // 2 and answer.size + sum(answer.stored.values()) == 15_000_000


def test_the_lead_deletes_what_dead_guests_have_left_and_nothing_behind_a_link(store, tmp_path):
    boxes = FolderMailboxes(tmp_path)
    name = mail.reply_of(KEY, 5, 0)
    file = name.rpartition("/")[2]
    boxes.write(name, b"of a guest that died")
    for number in range(MAX_SESSIONS + 10):
        (tmp_path / name).with_name(f".{file}.{number:x}").touch()  # drafts
    (tmp_path / mail.reply_of(KEY, 4, 0)).mkdir()
    outside = tmp_path / "outside/replies" / file
    outside.parent.mkdir(parents=True)
    outside.write_text("secret")
    (tmp_path / "guests/linked").symlink_to(outside.parents[1])
    (tmp_path / "guests/half").mkdir()
    (tmp_path / "guests/half/replies").symlink_to(outside.parent)
    visit = Visit(store, WEIGHTS)

    async def run():
        async with visit.joined():
            await until(lambda: len(list((tmp_path / name).parent.iterdir())) == 1)

    asyncio.run(run())
    assert outside.exists() and not visit.reception.journal.warn.called
    assert [boxes.read(name.replace("desk", guest), 10) for guest in ("linked", "half")] == [b"", b""]


@pytest.mark.slow
def test_a_reply_that_an_earlier_lead_has_deleted_costs_no_more_than_its_replica(store):
    visit = Visit(store, WEIGHTS)

    async def run():
        async with visit.joined() as link:
            read = visit.lead_boxes.read

            def after_a_sweep(name, size):
                visit.boxes.remove([name] if "/replies/" in name else [])
                return read(name, size)

            visit.lead_boxes.read = after_a_sweep
            with pytest.raises(ResourceError, match="missing"):
                await visit.work(link, 0, 1)
            visit.lead_boxes.read = read
            assert visit.are_right(await visit.work(link, 0, 1))

    asyncio.run(run())


@pytest.mark.slow
def test_a_guest_can_leave_while_only_its_uploads_fail(store, monkeypatch):
    monkeypatch.setattr("actors.guests.host._FAREWELL_TIMEOUT", 0.5)
    visit = Visit(store, WEIGHTS)
    refused = []

    async def run():
        async with visit.joined() as link:
            write = visit.guest_boxes.write

            def within_quota(name, data):
                if "/replies/" in name:
                    refused.append(name)
                    raise MailError("Disk quota exceeded")
                write(name, data)

            visit.guest_boxes.write = within_quota
            task = visit.work(link, 0, 1)
            await until(lambda: refused)
            visit.host.leave("bye")
            await asyncio.wait_for(asyncio.shield(visit.running), 10)
            with pytest.raises(ConnectionError):
                await task

    asyncio.run(run())


@pytest.mark.slow
def test_replies_that_the_lead_may_not_delete_are_named_and_keep_no_others(store, monkeypatch):
    visit = Visit(store, WEIGHTS)
    kept = mail.reply_of(KEY.replace("desk", "alice"), 5, 0)
    for name in (kept, mail.reply_of(KEY, 5, 0)):
        visit.boxes.write(name, b"used")
    unlink = Path.unlink

    def as_another_user(path, **options):
        if "alice" in path.parts:
            raise PermissionError(13, "Permission denied", str(path))
        unlink(path, **options)

    monkeypatch.setattr(Path, "unlink", as_another_user)

    async def run():
        async with visit.joined():
            await asyncio.wait_for(until(lambda: visit.reception.journal.warn.called), 10)
            assert [f"guests/{name}" for name in visit.stored()] == [kept]

    asyncio.run(run())


@pytest.mark.slow
def test_a_commit_that_was_read_ahead_and_then_cut_reaches_no_replica(store, monkeypatch):
    monkeypatch.setattr(mail, "HEARTBEAT", 0.1)
    with store.create_ledger({}) as ledger:
        asyncio.run(follow_a_cut(Visit(store, WEIGHTS, delay=1), ledger))


@pytest.mark.slow
def test_a_replica_whose_machine_is_taken_away_delivers_its_last_pass(store):
    visit = Visit(store, WEIGHTS)
    may_upload = threading.Event()
    may_download = threading.Event()

    def held(function, allowed):
        return lambda name, argument: ("/replies/" not in name or allowed.wait()) and function(name, argument)

    async def run():
        async with visit.joined() as link:
            visit.guest_boxes.write = held(visit.guest_boxes.write, may_upload)
            visit.lead_boxes.read = held(visit.lead_boxes.read, may_download)
            task = visit.work(link, 0, 1)
            try:
                await until(lambda: visit.begun)
                await visit.host._replicas._drain(link.own_name)
                await until(lambda: visit.fleet.receive.call_count == 2)  # the lead has read a later outbox
                may_upload.set()
                await until(lambda: not _orders(visit))
            finally:
                may_upload.set()
                may_download.set()
            assert visit.are_right(await task)
            await asyncio.wait_for(until(lambda: visit.fleet.end.called), mail.HEARTBEAT / 2)

    asyncio.run(run())
