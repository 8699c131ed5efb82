"""The lead's end of the mailboxes: finds guests, gives their replicas to the fleet, and carries orders and answers.

Nothing here waits for a guest, and no guest's fault is the run's.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import replace
from itertools import count
from typing import Any, NamedTuple, TypeVar

from actors._internal.cluster.fleet import Fleet
from actors._internal.cluster.tasks import Tasks, wait_at_most
from actors._internal.guests.link import GuestLink
from actors._internal.reporting.journal import Journal
from actors._internal.reporting.status import RunStatus
from zoray._core.protocol.membership import guest_machine
from zoray._core.protocol.messages import replica_owner
from zoray._core.schema import RunConfig
from zoray._core.store.lock import Term
from zoray._core.store.mail import GUESTS, MAX_NAMES, MAX_SESSIONS, ORDERS, Mailboxes, MailError
from zoray._core.transport import mail, records
from zoray._core.transport.mail import Answer, GuestOrders, Order, Orders, Outbox, Polls

_T = TypeVar("_T")

_THREADS = 48
"""Requests at a time. The store's client has 64 connections, and a commit must find a free one."""

_USUAL_SIZE = 4 << 20
_LARGE_READS = 8
"""Number of outboxes above that size that are read at a time, which bounds the memory that guests can take."""

_KEPT_REFUSALS = 100

_PROGRESS_LENGTH = 300
"""Characters of a guest's line of progress that reach the log."""

_PARCEL_SIZE = 16 << 10
"""Bytes from which a request is an object of its own."""

_POLL_GROWTH = 0.05
_LONGEST_POLL = 2.0

_STRIKES = 3
_STRIKE_SECONDS = 3600.0
"""A guest is turned away once each of its replicas has been released for a fault three times within an hour."""

_CLOSING_TIMEOUT = 5.0


class _Pending(NamedTuple):
    """An order without an answer."""

    order: Order
    answer: asyncio.Future[Answer]
    polls: Polls


class Reception:
    """All guests of one coordinator, which show what `status` returns. It does nothing before `open`."""

    def __init__(self, mailboxes: Mailboxes, fleet: Fleet, journal: Journal, status: Callable[[], RunStatus]) -> None:
        self.fleet = fleet
        self.journal = journal
        self.mailboxes = mailboxes
        self.numbers = count(secrets.randbits(62))
        self.large_reads = asyncio.Semaphore(_LARGE_READS)
        self._status = status
        self._guests: dict[str, _Guest] = {}
        self._refusals: dict[str, str] = {}
        self._last_read: dict[str, int] = {}  # of guests that are gone, whose outboxes may be left
        self._parcels: dict[str, bytes | None] = {}  # None once it is stored
        self._changed = asyncio.Event()
        self._tasks = Tasks()
        self._threads = ThreadPoolExecutor(_THREADS, "mail")
        self._listing: asyncio.Task[None] | None = None
        self._has_written = False

    @property
    def is_crowded(self) -> bool:
        """Return whether there are too many guests to poll each one."""
        return len(self._guests) > self.mailboxes.most_polled

    def open(self, config: RunConfig, term: Term) -> None:
        """Begin to look for guests."""
        self.config = config
        self.term = term
        self._run(self._find_guests())
        self._run(self._keep_writing())

    async def close(self) -> None:
        """Stop, and tell the guests so. They keep their replicas, in case another lead goes on."""
        await self._tasks.cancel()
        if self._has_written and self.term.holds():
            with suppress(MailError, TimeoutError):
                async with asyncio.timeout(_CLOSING_TIMEOUT):
                    await asyncio.sleep(self.mailboxes.pause_before(mail.CURRENT))
                    await self.call(self.mailboxes.write, mail.CURRENT, self._message({}, is_last=True))
                    await self.call(self.mailboxes.remove, [f"{ORDERS}/{name}" for name in self._parcels])
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def call(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Call a function that waits for the store."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, function, *arguments)

    def announce(self) -> None:
        """Write the orders soon."""
        self._changed.set()

    def parcel(self, request: bytes) -> str:
        """Return the name under which a large request is stored before the next orders."""
        name = hashlib.sha256(request).hexdigest()[:32]
        self._parcels.setdefault(name, request)
        return name

    async def look(self) -> None:
        """List the outboxes, or wait for the listing that is under way."""
        if self._listing is None or self._listing.done():
            self._listing = self._run(self._list())
        await asyncio.wait([self._listing])

    async def _find_guests(self) -> None:
        while True:
            await self.look()
            await asyncio.sleep(self.mailboxes.listing_interval)

    async def _list(self) -> None:
        began = time.monotonic()
        try:
            listed = await self.call(self.mailboxes.outboxes)
        except MailError:
            self._note_outage()
            return
        self._warn_of_hidden_outboxes(listed)
        self._last_read = {key: sequence for key, sequence in self._last_read.items() if key in listed}
        self._follow([key for key in listed if mail.is_outbox(key) and key not in self._refusals])
        for key, guest in self._guests.items() if self.is_crowded else ():
            guest.note_version(listed.get(key, ""), began)

    def _warn_of_hidden_outboxes(self, keys: Iterable[str]) -> None:
        sessions = Counter(key.partition("/")[0] for key in keys)
        advice = "delete those that no guest uses"
        if len(sessions) > MAX_NAMES:
            self.journal.warn(f"{GUESTS}/ has more than {MAX_NAMES} names, so a guest may not be found: {advice}")
        for name in (name for name, number in sessions.items() if number > MAX_SESSIONS):
            what = f"{GUESTS}/{records.printable(name)}/ has more than {MAX_SESSIONS} entries"
            self.journal.warn(f"{what}, so a guest of that name may not be found: {advice}")

    def _note_outage(self) -> None:
        for guest in self._guests.values():
            guest.note_outage()

    def _follow(self, keys: list[str]) -> None:
        sessions = Counter(guest.name for guest in self._guests.values())
        for key in (key for key in keys if key not in self._guests):
            guest = _Guest(self, key, self._last_read.get(key, -1))
            sessions[guest.name] += 1
            if sessions[guest.name] <= MAX_SESSIONS:
                self._guests[key] = guest
                self._run(self._serve(guest))

    async def _serve(self, guest: _Guest) -> None:
        """Follow a guest until it is gone, then delete its outbox."""
        await guest.follow()
        del self._guests[guest.key]
        self._last_read[guest.key] = guest.sequence
        if guest.refusal:
            self._refusals[guest.key] = guest.refusal
            self._refusals = dict([*self._refusals.items()][-_KEPT_REFUSALS:])
        self.announce()
        with suppress(MailError):
            await self.call(self.mailboxes.remove, [mail.outbox_of(guest.key)])

    async def _keep_writing(self) -> None:
        while True:
            await wait_at_most(self._changed, mail.HEARTBEAT if self._guests else None)
            await asyncio.sleep(0.002)  # for the other assignments of the step
            await asyncio.sleep(self.mailboxes.pause_before(mail.CURRENT))
            self._changed.clear()
            try:
                await self._write()
            except MailError:
                self._note_outage()
                self._changed.set()
                await asyncio.sleep(0.5)

    async def _write(self) -> None:
        if not self.term.holds():
            return
        told = {key: guest.orders() for key, guest in self._guests.items()}
        told |= {key: GuestOrders(refusal=reason) for key, reason in self._refusals.items()}
        for name, content in tuple(self._parcels.items()):
            if content is not None:
                await self.call(self.mailboxes.write, f"{ORDERS}/{name}", content)
                self._parcels[name] = None
        self._has_written = True
        await self.call(self.mailboxes.write, mail.CURRENT, self._message(told))

    def _message(self, told: dict[str, GuestOrders], is_last: bool = False) -> bytes:
        status = self._status()
        shown = replace(status, replicas=()) if is_last else status  # it stays, and a private run stores no times
        return records.write_reply(Orders(secrets.token_hex(8), told, records.write_reply(shown), is_last))

    def _run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._tasks.start(work, lambda error: self.journal.warn(f"a guest is no longer served: {error!r}"))


class _Guest:
    """One `zoray join`, as its lead sees it. It is the `Mailbox` of its replicas' links.

    Args:
        key: NAME/SESSION.
        sequence: Number of the last message that was read of it before, or -1.
    """

    def __init__(self, reception: Reception, key: str, sequence: int) -> None:
        self.key = key
        self.sequence = sequence
        self.refusal = ""
        self._reception = reception
        self.name = key.partition("/")[0]
        self._is_known = False
        self._is_large = False
        self._is_gone = False
        self._heard = time.monotonic()
        self._polled = -math.inf
        self._version = ""  # of its outbox in the last listing
        self._is_unread = False
        self._links: dict[str, GuestLink] = {}
        self._dismissed: dict[str, str] = {}
        self._strikes: list[float] = []
        self._progress: dict[str, tuple[int, str]] = {}
        self._progress_taken: dict[str, tuple[int, str]] = {}
        self._pending: dict[int, _Pending] = {}
        self._polls = defaultdict[tuple[str, bytes], Polls](self._new_polls)
        self._woken = asyncio.Event()

    def orders(self) -> GuestOrders:
        return GuestOrders(tuple(pending.order for pending in self._pending.values()), dict(self._dismissed))

    async def exchange(self, order: Order) -> Answer:
        if self._is_gone:
            raise ConnectionError
        reception = self._reception
        first = order.requests[0] if order.requests else b"R"
        # Work of one kind takes as long as it did before. A record comes once.
        polls = self._new_polls() if records.is_record(first) else self._polls[order.replica, first[:1]]
        polls.begin(time.monotonic(), scale=max(1, len(order.requests)))
        if len(first) > _PARCEL_SIZE:
            order = replace(order, requests=(), parcel=reception.parcel(first))
        order = replace(order, number=next(reception.numbers))
        pending = self._pending[order.number] = _Pending(order, asyncio.get_running_loop().create_future(), polls)
        reception.announce()
        self._woken.set()
        try:
            return await pending.answer
        finally:
            self._pending.pop(order.number, None)

    def dismiss(self, replica: str, reason: str, fault: bool) -> None:
        if self._links.pop(replica, None) is None:
            return
        self._dismissed[replica] = reason
        self._abandon(replica)
        self._reception.announce()
        now = time.monotonic()
        self._strikes = [at for at in self._strikes if now - at < _STRIKE_SECONDS] + [now] * fault
        if guest_machine(self.name) in self._reception.fleet.members.avoided:
            self.turn_away("it has sent wrong slopes")
        elif len(self._strikes) >= _STRIKES * (len(self._links) + len(self._dismissed)):
            self.turn_away(f"its replicas fail again and again, the last one with: {reason}")

    def take_progress(self, replica: str) -> list[str]:
        latest = self._progress.get(replica)
        if latest is None or latest == self._progress_taken.get(replica):
            return []
        self._progress_taken[replica] = latest
        return [" ".join(latest[1][:_PROGRESS_LENGTH].split())]

    def turn_away(self, reason: str) -> None:
        if not self._is_gone:
            self.refusal = reason
            self._is_gone = True
            self._woken.set()

    def note_outage(self) -> None:
        """Count its silence anew: a store that fails the lead has failed the guest too."""
        self._heard = time.monotonic()

    def note_version(self, version: str, at: float) -> None:
        """Take what a listing that began at this time says of the outbox. If that is unchanged, it counts as a poll."""
        if version != self._version or not version or at - self._heard > mail.SILENCE:
            self._version = version
            self._is_unread = True
            self._woken.set()
        elif not self._is_unread:
            self._polled = max(self._polled, at)
            for pending in self._pending.values():
                pending.polls.missed(at)

    async def follow(self) -> None:
        """Poll the outbox until the guest has left, is silent, or is turned away. Then end its replicas."""
        journal = self._reception.journal
        farewell = ""
        while not self._is_gone:
            await self._until_due()
            if self._reception.is_crowded and not self._is_unread:
                self._polled = time.monotonic()
                await self._reception.look()
                continue
            try:
                outbox = await self._poll()
            except MailError:
                self._version = ""
                self.note_outage()
                continue
            except records.MalformedRecord as error:
                self.turn_away(f"its message is refused: {error.what}")
                break
            if outbox is not None and not self._is_gone:
                farewell = outbox.farewell
                await self._take(outbox)
            is_silent = not self._is_known or self._polled - self._heard > mail.SILENCE
            self._is_gone |= bool(farewell) or is_silent
        if self.refusal:
            journal.warn(f"guest {self.name} is turned away: {self.refusal}")
        elif farewell:
            journal.say(f"guest {self.name} leaves: {farewell}")
        reason = self.refusal or ("its guest has left" if farewell else f"its guest is silent for {mail.SILENCE:g} s")
        for replica in tuple(self._links):
            await self._end(replica, reason, fault=not farewell)

    async def _until_due(self) -> None:
        while not self._is_gone and not self._is_unread:
            expected = (pending.polls.next_poll(_LONGEST_POLL) for pending in self._pending.values())
            interval = self._reception.mailboxes.listing_interval / 2
            due = max(self._polled + self._least_interval, min([self._polled + interval, *expected]))
            if due <= time.monotonic():
                return
            self._woken.clear()
            await wait_at_most(self._woken, due - time.monotonic())

    async def _poll(self) -> Outbox | None:
        """Return the guest's message if it is new."""
        self._polled = time.monotonic()
        self._is_unread = False
        outbox = await self._read()
        answered = {answer.number for answer in outbox.answers} if outbox else set()
        for number, pending in self._pending.items():
            if number not in answered:
                pending.polls.missed(self._polled)
        if outbox is None or outbox.sequence == self.sequence:
            return None
        if outbox.sequence < self.sequence:
            raise records.MalformedRecord(f"It is stale: number {outbox.sequence} follows number {self.sequence}.")
        self.sequence = outbox.sequence
        self._heard = time.monotonic()
        return outbox

    async def _read(self) -> Outbox | None:
        reception = self._reception
        name = mail.outbox_of(self.key)
        if not self._is_large:
            data = await reception.call(reception.mailboxes.read, name, _USUAL_SIZE)
            self._is_large = len(data or b"") > _USUAL_SIZE
        async with reception.large_reads if self._is_large else nullcontext():
            if self._is_large:
                data = await reception.call(reception.mailboxes.read, name, mail.MAX_SIZE)
            return None if data is None else await reception.call(mail.read_outbox, data)

    async def _take(self, outbox: Outbox) -> None:
        """Deliver the answers, and follow the guest's list of replicas."""
        if not self._is_known and not outbox.farewell:
            journal = self._reception.journal
            journal.say(f"guest {self.name} arrives")
            journal.progress = replace(journal.progress, has_had_guests=True)
            self._reception.announce()
        self._is_known = True
        self._progress = outbox.progress
        self._progress_taken = {name: line for name, line in self._progress_taken.items() if name in outbox.replicas}
        for answer in outbox.answers:
            pending = self._pending.pop(answer.number, None)
            if pending is not None and not pending.answer.done():
                pending.polls.arrived()
                pending.answer.set_result(answer)
        self._dismissed = {name: why for name, why in self._dismissed.items() if name in outbox.replicas}
        if outbox.farewell:
            return
        for replica in self._links.keys() - outbox.replicas.keys():
            await self._end(replica, "its guest has lost it", fault=True)
        for replica, width in outbox.replicas.items():
            if replica not in self._links and replica not in self._dismissed and not self._is_gone:
                self._seat(replica, width)
                await asyncio.sleep(0)  # a thousand of them must not hold up the run

    def _seat(self, replica: str, width: int) -> None:
        reception = self._reception
        members = reception.fleet.members
        owner = replica_owner(replica)
        node = guest_machine(self.name)
        # The store's access rules tell guests apart by name alone. A lead that has lost the run brings its own sites.
        sites = reception.config.sites or {}
        is_own_site = owner in sites and reception.term.guest and not sites[owner].is_guest
        if node in members.avoided:
            self.turn_away("it has sent wrong slopes")
        elif width + sum(place.nodes.count(node) for place in members.guests.values()) > mail.MAX_PROCESSES:
            self.turn_away(f"a guest has at most {mail.MAX_PROCESSES} processes")
        elif owner not in members.all_owners or (owner not in ("", self.name) and not is_own_site):
            self.turn_away(f"it cannot be site {owner}" if owner else "the run has sites, and it is none of them")
        else:
            name = members.next_name(owner, self.name)
            self._links[replica] = GuestLink(name, (node,) * width, reception.config, reception.term, self, replica)
            reception.fleet.receive(self._links[replica])

    async def _end(self, replica: str, reason: str, *, fault: bool) -> None:
        """End a replica that is gone, once the answers that it has given are the fleet's."""
        await asyncio.sleep(0)
        self._abandon(replica)
        await asyncio.sleep(0)
        if link := self._links.pop(replica, None):
            self._reception.fleet.end(link.name, reason, fault=fault)

    def _abandon(self, replica: str) -> None:
        for pending in self._pending.values():
            if pending.order.replica == replica and not pending.answer.done():
                pending.answer.set_exception(ConnectionError())
        for key in [key for key in self._polls if key[0] == replica]:
            del self._polls[key]

    @property
    def _least_interval(self) -> float:
        return self._reception.mailboxes.least_interval / 2

    def _new_polls(self) -> Polls:
        return Polls(self._least_interval, _POLL_GROWTH)
