"""A real `Reception` and `GuestHost` on one store. The guest's one replica replies with bytes of a given size."""

import asyncio
import secrets
import time
import zlib
from collections import Counter, defaultdict
from contextlib import asynccontextmanager, suppress
from unittest.mock import Mock

from actors.guests.host import GuestHost, TurnedAway
from actors.guests.reception import Reception
from actors.guests.replicas import GuestTerms
from actors.membership.messages import NodesSeen
from actors.membership.roster import NodeView
from actors.metrics.status import Progress, RunStatus
from actors.protocol.messages import DigestValue, Item, Reply
from actors.protocol.wire import decode_request, encode_reply
from actors.transport import mail, records
from actors.transport.base import Transport
from actors.transport.link import Link
from zoray.ledger.commits import SLOPE_BLOCK, RoundedSlopes, make_commit
from zoray.schema import RunConfig
from zoray.step.records import EncodedGradient, Kind, PassResult

LLAMA_8B = 2_621_440
LLAMA_70B = 12_943_360
"""Weights of an adapter for each unit of its rank."""


async def until(happened):
    while not happened():
        await asyncio.sleep(0.003)


class Visit(Transport):
    """The guest's machines, and what the lead and the guest have done.

    Attributes:
        begun: The items that the replica has begun.
        held: Events by item, for which the replica waits before it replies.
        received: Size and checksum of the commits and of the trainable file that have reached the replica.
        reads, writes: Number of each side's requests, by the name in the run.
    """

    def __init__(self, store, weights, shards=1, delay=0, guest_store=None):
        keys = {"model": "m", "task": {"kind": "causal_lm", "train": "t.jsonl"}, "max_steps": 10, "optimizer": "adamw"}
        keys |= {"replicas": 1, "dtype": "float32", "delay": delay}
        self.config = RunConfig.model_validate(
            keys | ({"memory": {"kind": "zero3", "shards": shards}} if shards > 1 else {})
        )
        self.header = {"sketches": [[SLOPE_BLOCK, weights // SLOPE_BLOCK, 1.0]]}
        self.blocks = weights // SLOPE_BLOCK
        self.begun = []
        self.held = {}
        self.received = []
        self.said = []
        self.trainable_file = b""
        self.reads = defaultdict(Counter)
        self.writes = defaultdict(Counter)
        self.boxes = store.mailboxes()
        self.fleet = Mock(members=Mock(avoided=(), guests={}, all_owners=("",), next_name=lambda *_: "desk/r1"))
        self._store = store
        self._guest_store = guest_store or store

    @asynccontextmanager
    async def joined(self):
        """Yield the lead's link to the guest's replica, once that has joined."""
        self.lead_boxes = self._counted(self._store.mailboxes(), "lead")
        self.guest_boxes = self._counted(self._guest_store.mailboxes(), "guest")
        status = RunStatus("run", "running", 1, (), Progress(0, 0), {})
        store = Mock(wraps=self._guest_store, address=self._store.address, mailboxes=lambda: self.guest_boxes)
        self.host = GuestHost(store, GuestTerms(self.config, ("",), "", False), "desk", self, self.said.append)
        self.running = asyncio.create_task(self.host.run())
        journal = Mock(progress=Progress(0, 0))
        self.reception = Reception(self.lead_boxes, self.config, Mock(guest=""), self.fleet, journal, lambda: status)
        try:
            await until(lambda: self.fleet.receive.called)
            (link,) = self.fleet.receive.call_args.args
            await link.load("", self.config, "")
            await link.ask(records.Join(self.header, bytes(32), {}))
            yield link
        finally:
            self.running.cancel()
            with suppress(asyncio.CancelledError, TurnedAway):
                await self.running
            await self.reception.close()

    def stored(self):
        """Return the replies that are in the store."""
        return [name for name in self.boxes.outboxes() if mail.stored_reply(name)]

    def commit(self, ledger):
        """Append a commit of the adapter's size, and return its record."""
        slopes = RoundedSlopes(2, bytes(self.blocks), secrets.token_bytes(32) * self.blocks)
        commit = make_commit(ledger.next_step, 0.5, 1.0, 1.0, (), ledger.head, slopes=slopes)
        ledger.append(commit)
        return commit.encode()

    def work(self, link, step, parts, commit=b"", kind=Kind.PASS):
        """Assign items, and return the task that gets their outcomes."""
        items = [Item(kind, step, part) for part in range(parts)]

        async def outcomes():
            return (await link.run_items(items, commit, None))[0]

        return asyncio.create_task(outcomes())

    def sketches(self, item):
        return EncodedGradient(1, bytes(self.blocks), bytes([item.step, item.part]) * (16 * self.blocks))

    def are_right(self, outcomes):
        return all(outcome.payload.sketches == self.sketches(outcome.item) for outcome in outcomes)

    async def look(self, config):
        return NodesSeen((NodeView("here", 8),), time.monotonic())

    def link(self, *arguments):
        return _Link(self, *arguments)

    def _counted(self, boxes, side):
        def counting(function, counts):
            def call(name, argument):
                counts[side][name] += 1
                return function(name, argument)

            return call

        boxes.read = counting(boxes.read, self.reads)
        boxes.write = counting(boxes.write, self.writes)
        boxes.listing_interval = 0.1
        return boxes


class _Link(Link):
    def __init__(self, visit, *arguments):
        super().__init__(*arguments)
        self._visit = visit

    async def send(self, rank, request):
        visit = self._visit
        item, commits = decode_request(request)
        if item not in visit.begun:
            visit.begun.append(item)
        self._note(commits, rank)
        if item in visit.held:
            await visit.held[item].wait()
        if item.kind is not Kind.PASS:
            return encode_reply(Reply(self.name, item, DigestValue(7)))
        sketches = await asyncio.to_thread(visit.sketches, item)
        return await asyncio.to_thread(
            encode_reply, Reply(self.name, item, PassResult((), 0.0, 1.0, sketches=sketches))
        )

    async def ask(self, request):
        match request:
            case records.Join():
                result = records.JoinReply(0, ())
            case records.GetReport():
                result = records.ProcessReport({}, None, ())
            case records.MakeTrainableFile():
                result = self._visit.trainable_file
            case records.CatchUp(data) | records.Identify(data):
                result = self._note(data)
        return [result] * len(self.nodes)

    async def claim(self):
        pass

    async def load(self, *arguments):
        pass

    def release(self, *, healthy):
        pass

    def _note(self, data, rank=0):
        if data and not rank:
            self._visit.received.append(fingerprint(data))


def fingerprint(data):
    return len(data), zlib.crc32(data)


async def carry_large_adapter(visit, ledger, passes):
    """Let the guest follow a commit, if there is a ledger, and run a step. Check all that it promises of sizes."""
    async with visit.joined() as link:
        commit = await asyncio.to_thread(visit.commit, ledger) if ledger else b""
        outcomes = await visit.work(link, int(bool(commit)), passes, commit)
        assert len(outcomes) == passes and visit.are_right(outcomes)
        assert visit.received == [fingerprint(commit)] * bool(commit)
        uploads = [count for name, count in visit.writes["guest"].items() if "/replies/" in name]
        downloads = [count for name, count in visit.reads["lead"].items() if "/replies/" in name]
        assert uploads == downloads == [1] * passes
        while await asyncio.to_thread(visit.stored):
            await asyncio.sleep(0.05)


async def follow_a_cut(visit, ledger):
    """Let a busy guest read a commit ahead, which is then replaced. Its replica must get only the new ones."""
    first = Item(Kind.PASS, 0)
    visit.held[first] = asyncio.Event()
    async with visit.joined() as link:
        commits = visit.host._replicas._commits
        commits.read = Mock(wraps=commits.read)
        running = visit.work(link, 0, 1)
        await until(lambda: visit.begun)
        withdrawn = visit.work(link, 2, 1, await asyncio.to_thread(visit.commit, ledger))
        await until(lambda: commits.read.called)
        await asyncio.wrap_future(visit.host._replicas._reader.submit(int))  # that read has ended
        withdrawn.cancel()
        await asyncio.to_thread(ledger.cut, 0)
        new = [await asyncio.to_thread(visit.commit, ledger) for _ in range(2)]
        following = visit.work(link, 3, 1, new[-1])
        await until(lambda: commits.read.call_count == 2)
        visit.held[first].set()
        assert visit.are_right([*await running, *await following])
        assert [item.step for item in visit.begun] == [0, 3] and visit.received == [fingerprint(b"".join(new))]
