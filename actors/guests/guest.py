"""One guest, as the lead sees it: polls its outbox, gives its replicas to the fleet, and delivers their answers."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Protocol

from actors.fleet.fleet import Fleet
from actors.guests.link import GuestLink
from actors.guests.parcels import Parcels
from actors.membership.names import replica_owner
from actors.membership.roster import guest_machine
from actors.metrics.journal import Journal
from actors.transport import mail, records
from actors.transport.mail import Answer, GuestOrders, Order, Outbox, Polls
from actors.transport.tasks import wait_at_most
from zoray.ledger.store.lock import Term
from zoray.ledger.store.mail import Mailboxes, MailError
from zoray.schema import RunConfig

_PROGRESS_LENGTH = 300
"""Characters of a guest's line of progress that reach the log."""

_PARCEL_SIZE = 16 << 10
"""Bytes from which a request is an object of its own."""

_POLL_GROWTH = 0.05
_LONGEST_POLL = 2.0

_STRIKES = 3
_STRIKE_SECONDS = 3600.0
"""A guest is turned away once each of its replicas has been released for a fault three times within an hour."""


class Lead(Protocol):
    """What all guests of a coordinator share. `actors.guests.reception.Reception` describes each member."""

    config: RunConfig
    term: Term
    fleet: Fleet
    journal: Journal
    mailboxes: Mailboxes
    numbers: Iterator[int]
    parcels: Parcels

    @property
    def is_crowded(self) -> bool: ...

    async def call[T](self, function: Callable[..., T], *arguments: Any) -> T: ...

    def announce(self) -> None: ...

    async def look(self) -> None: ...


@dataclass
class _Pending:
    """An order whose link does not have the answer yet.

    Attributes:
        most_replies, most_bytes: Largest number of stored replies that are fetched for it, and their size together.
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


class Guest:
    """One `zoray join`, as its lead sees it. It is the `Mailbox` of its replicas' links.

    Args:
        key: NAME/SESSION.
        sequence: Number of the last message that an earlier `Guest` has read from this outbox, or -1.
    """

    def __init__(self, reception: Lead, key: str, sequence: int) -> None:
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
        """Count the guest's silence anew: a store that fails the lead has failed the guest too."""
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
