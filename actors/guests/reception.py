"""The lead's end of the mailboxes: finds guests, gives their replicas to the fleet, and carries orders and answers.

Nothing here waits for a guest, and no guest's fault is the run's.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, TypeVar

from actors.fleet.fleet import Fleet
from actors.guests.link import GuestLink
from actors.guests.parcels import Parcels
from actors.membership.names import replica_owner
from actors.membership.roster import guest_machine
from actors.metrics.journal import Journal
from actors.metrics.status import RunStatus
from actors.transport import mail, records
from actors.transport.mail import Answer, GuestOrders, Order, Orders, Outbox, Polls
from actors.transport.tasks import Tasks, wait_at_most
from zoray.ledger.store.base import RunStore
from zoray.ledger.store.lock import Term
from zoray.ledger.store.mail import GUESTS, MAX_NAMES, MAX_SESSIONS, Mailboxes, MailError
from zoray.schema import RunConfig

_T = TypeVar("_T")

_THREADS = 48
"""Requests at a time. The store's client has 64 connections, and a commit must find a free one."""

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


@dataclass
class _Pending:
    """An order whose link does not have the answer yet.

    Attributes:
        most_replies, most_bytes: What may be fetched for it.
        polls: When to look for the answer. None while the order waits behind another, and once it is answered.
        fetching: What reads the answer's stored replies.
        outcome: The whole answer, or why there is none.
    """

    order: Order
    most_replies: int
    most_bytes: int
    answer: asyncio.Future[Answer]
    polls: Polls | None = None
    fetching: asyncio.Task[None] | None = None
    outcome: Answer | Exception | None = None

    @property
    def is_open(self) -> bool:
        """Return whether the guest has yet to answer."""
        return self.fetching is None and self.outcome is None


class Reception:
    """All guests of one coordinator, which show what `status` returns. It does nothing before `open`."""

    def __init__(self, mailboxes: Mailboxes, fleet: Fleet, journal: Journal, status: Callable[[], RunStatus]) -> None:
        self.fleet = fleet
        self.journal = journal
        self.mailboxes = mailboxes
        self.numbers = count(secrets.randbits(62))
        self.parcels = Parcels(mailboxes, self.call, journal.warn)
        self._status = status
        self._guests: dict[str, _Guest] = {}
        self._refusals: dict[str, str] = {}
        self._last_read: dict[str, int] = {}  # of guests that are gone, whose outboxes may be left
        self._changed = asyncio.Event()
        self._tasks = Tasks()
        self._threads = ThreadPoolExecutor(_THREADS, "mail")
        self._listing: asyncio.Task[None] | None = None
        self._sweeping: asyncio.Task[None] | None = None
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
                    await self.parcels.remove_all()
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def call(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Call a function that waits for the store."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, function, *arguments)

    def announce(self) -> None:
        """Write the orders soon."""
        self._changed.set()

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
        self._warn_of_hidden_outboxes(key for key in listed if not mail.stored_reply(key))
        if (self._sweeping is None or self._sweeping.done()) and self.term.holds():
            awaited = {(key, number) for key, guest in self._guests.items() for number in guest.awaited}
            self._sweeping = self._run(self.parcels.sweep(listed, awaited))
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
        self._is_gone = False
        self._heard = time.monotonic()
        self._polled = -math.inf
        self._version = ""  # of its outbox in the last listing
        self._is_unread = False
        self._links: dict[str, GuestLink] = {}
        self._lost: set[str] = set()  # replicas that its last message lacks
        self._dismissed: dict[str, str] = {}
        self._strikes: list[float] = []
        self._progress: dict[str, tuple[int, str]] = {}
        self._standing: dict[str, list[str]] = {}
        self._progress_taken: dict[str, tuple[int, str]] = {}
        self._pending: dict[int, _Pending] = {}
        self._polls = defaultdict[tuple[str, bytes, bool], Polls](self._new_polls)
        self._woken = asyncio.Event()

    @property
    def awaited(self) -> Iterable[int]:
        """Return the numbers of the orders whose replies are still needed."""
        return self._pending.keys()

    def orders(self) -> GuestOrders:
        orders = tuple(pending.order for pending in self._pending.values() if pending.is_open)
        return GuestOrders(orders, dict(self._dismissed))

    async def exchange(self, order: Order, most_replies: int, most_bytes: int) -> Answer:
        reception = self._reception
        if order.requests and len(order.requests[0]) > _PARCEL_SIZE:
            parcel = await reception.parcels.store(order.requests[0], lambda: not self._is_gone)
            order = replace(order, requests=(), parcel=parcel)
        if self._is_gone:
            raise ConnectionError
        order = replace(order, number=next(reception.numbers))
        pending = _Pending(order, most_replies, most_bytes, asyncio.get_running_loop().create_future())
        self._pending[order.number] = pending
        self._expect_next(order.replica, time.monotonic(), has_waited=False)
        reception.announce()
        try:
            return await pending.answer
        finally:
            if pending.fetching is not None:
                pending.fetching.cancel()
            if self._pending.pop(order.number, None):
                self._move_on(order.replica)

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

    def standstill(self, replica: str) -> list[str] | None:
        return self._standing.get(replica)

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
            for polls in self._expected():
                polls.missed(at)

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
            if fetching := [pending.fetching for pending in self._pending.values() if pending.fetching]:
                await asyncio.wait(fetching)
        reason = self.refusal or ("its guest has left" if farewell else f"its guest is silent for {mail.SILENCE:g} s")
        for replica in tuple(self._links):
            await self._end(replica, reason, fault=not farewell)

    async def _until_due(self) -> None:
        while not self._is_gone and not self._is_unread:
            expected = (polls.next_poll(_LONGEST_POLL) for polls in self._expected())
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
            if pending.polls and number not in answered:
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
        data = await reception.call(reception.mailboxes.read, mail.outbox_of(self.key), mail.MAX_OUTBOX)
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
        self._standing = outbox.standing
        self._progress_taken = {name: line for name, line in self._progress_taken.items() if name in outbox.replicas}
        answered = {self._receive(answer) for answer in outbox.answers}
        for replica in filter(None, answered):
            self._move_on(replica)
        self._dismissed = {name: why for name, why in self._dismissed.items() if name in outbox.replicas}
        if outbox.farewell:
            return
        self._lost = self._links.keys() - outbox.replicas.keys()
        for replica in tuple(self._lost):
            await self._end_if_lost(replica)
        for replica, width in outbox.replicas.items():
            if replica not in self._links and replica not in self._dismissed and not self._is_gone:
                self._seat(replica, width)
                await asyncio.sleep(0)  # a thousand of them must not hold up the run

    def _receive(self, answer: Answer) -> str | None:
        """Take an answer if its order is open, and return that order's replica."""
        pending = self._pending.get(answer.number)
        if pending is None or not pending.is_open:
            return None
        if pending.polls:
            pending.polls.arrived()
        pending.polls = None
        if len(answer.stored) > pending.most_replies:
            pending.outcome = records.MalformedRecord(f"It has stored {len(answer.stored)} replies to one order.")
        elif answer.stored:
            pending.fetching = asyncio.create_task(self._fetch(pending, answer))
        else:
            pending.outcome = answer
        return pending.order.replica

    async def _fetch(self, pending: _Pending, answer: Answer) -> None:
        parcels = self._reception.parcels
        try:
            pending.outcome = await parcels.fetch(self.key, answer, pending.most_bytes, lambda: not self._is_gone)
        except Exception as error:
            pending.outcome = error
        pending.fetching = None  # or `exchange` would cancel this task
        self._move_on(pending.order.replica)
        await self._end_if_lost(pending.order.replica)

    async def _end_if_lost(self, replica: str) -> None:
        """End a replica that its guest no longer has, unless its last replies are still being fetched."""
        if replica in self._lost and not any(pending.fetching for pending in self._orders_of(replica)):
            await self._end(replica, "it has ended on the guest's machine", fault=True)

    def _move_on(self, replica: str) -> None:
        """Give a replica's link the answers that wait for no earlier one, and expect its next."""
        for pending in self._orders_of(replica):
            if pending.outcome is None:
                break
            del self._pending[pending.order.number]
            if pending.answer.done():
                continue
            if isinstance(pending.outcome, Exception):
                pending.answer.set_exception(pending.outcome)
            else:
                pending.answer.set_result(pending.outcome)
        self._expect_next(replica, self._polled, has_waited=True)

    def _expect_next(self, replica: str, since: float, has_waited: bool) -> None:
        """Begin to time the polls for a replica's first open order, unless that is done.

        Args:
            has_waited: Whether it has waited behind another. It is then at the guest already, and takes less time.
        """
        pending = next((pending for pending in self._orders_of(replica) if pending.is_open), None)
        if pending is None or pending.polls:
            return
        requests = pending.order.requests
        # Work of one kind takes as long as it did before. A record comes once.
        is_work = bool(requests) and not records.is_record(requests[0])
        pending.polls = self._polls[replica, requests[0][:1], has_waited] if is_work else self._new_polls()
        pending.polls.begin(since, scale=max(1, len(requests)))
        self._woken.set()

    def _orders_of(self, replica: str) -> list[_Pending]:
        return [pending for pending in self._pending.values() if pending.order.replica == replica]

    def _expected(self) -> list[Polls]:
        return [pending.polls for pending in self._pending.values() if pending.polls]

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
        for pending in self._orders_of(replica):
            del self._pending[pending.order.number]
            if not pending.answer.done():
                pending.answer.set_exception(ConnectionError())
        for key in [key for key in self._polls if key[0] == replica]:
            del self._polls[key]

    @property
    def _least_interval(self) -> float:
        return self._reception.mailboxes.least_interval / 2

    def _new_polls(self) -> Polls:
        return Polls(self._least_interval, _POLL_GROWTH)


def write_last_orders(store: RunStore) -> None:
    """Tell the guests that the lead writes no more, in place of a coordinator that has died."""
    with suppress(MailError):
        store.mailboxes().write(mail.CURRENT, records.write_reply(Orders(secrets.token_hex(8), {}, b"", is_last=True)))
