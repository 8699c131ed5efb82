"""The lead's end of the mailboxes: finds guests, and writes the orders of all. `guest` follows each one.

Nothing here waits for a guest, and no guest's fault is the run's.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import count
from typing import Any

from actors.fleet.fleet import Fleet
from actors.guests.guest import Guest
from actors.guests.parcels import Parcels
from actors.metrics.journal import Journal
from actors.metrics.status import RunStatus
from actors.transport import mail, records
from actors.transport.mail import GuestOrders, Orders
from actors.transport.tasks import Tasks, wait_at_most
from zoray.ledger.store.base import RunStore
from zoray.ledger.store.lock import Term
from zoray.ledger.store.mail import GUESTS, MAX_NAMES, MAX_SESSIONS, Mailboxes, MailError
from zoray.schema import RunConfig

_THREADS = 48
"""Requests at a time. The store's client has 64 connections, and a commit must find a free one."""

_KEPT_REFUSALS = 100

_CLOSING_TIMEOUT = 5.0


class Reception:
    """All guests of one coordinator. It looks for them from now until `close`, so make it in the event loop.

    Args:
        status: Function that returns the run's status, which the guests show.
    """

    def __init__(
        self,
        mailboxes: Mailboxes,
        config: RunConfig,
        term: Term,
        fleet: Fleet,
        journal: Journal,
        status: Callable[[], RunStatus],
    ) -> None:
        self.config = config
        self.term = term
        self.fleet = fleet
        self.journal = journal
        self.mailboxes = mailboxes
        self.numbers: Iterator[int] = count(secrets.randbits(62))
        self.parcels = Parcels(mailboxes, self.call, journal.warn)
        self._status = status
        self._guests: dict[str, Guest] = {}
        self._refusals: dict[str, str] = {}
        self._last_read: dict[str, int] = {}  # of guests that are gone, whose outboxes may be left
        self._changed = asyncio.Event()
        self._tasks = Tasks()
        self._threads = ThreadPoolExecutor(_THREADS, "mail")
        self._listing: asyncio.Task[None] | None = None
        self._sweeping: asyncio.Task[None] | None = None
        self._has_written = False
        self._run(self._find_guests())
        self._run(self._keep_writing())

    @property
    def is_crowded(self) -> bool:
        """Return whether there are too many guests to poll each one."""
        return len(self._guests) > self.mailboxes.most_polled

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

    async def call[T](self, function: Callable[..., T], *arguments: Any) -> T:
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
            guest = Guest(self, key, self._last_read.get(key, -1))
            sessions[guest.name] += 1
            if sessions[guest.name] <= MAX_SESSIONS:
                self._guests[key] = guest
                self._run(self._serve(guest))

    async def _serve(self, guest: Guest) -> None:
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


def write_last_orders(store: RunStore) -> None:
    """Tell the guests that the lead writes no more, in place of a coordinator that has died."""
    with suppress(MailError):
        store.mailboxes().write(mail.CURRENT, records.write_reply(Orders(secrets.token_hex(8), {}, b"", is_last=True)))
