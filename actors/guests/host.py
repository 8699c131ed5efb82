"""A guest's end of the mailboxes: polls the lead's orders, and writes its replicas' answers."""

from __future__ import annotations

import asyncio
import math
import secrets
import struct
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from actors.guests.replicas import GuestTerms, OwnReplicas
from actors.guests.uploads import Replies, Uploads
from actors.metrics.status import RunStatus
from actors.protocol.wire import decode_request
from actors.transport import mail, records
from actors.transport.base import Transport
from actors.transport.mail import Answer, GuestOrders, Order, Outbox, Polls
from actors.transport.tasks import wait_at_most
from zoray.errors import RunError, ZorayError
from zoray.ledger.store.base import RunStore, StorageError
from zoray.ledger.store.mail import ORDERS, MailDenied, MailError
from zoray.step.records import Kind

_POLL_GROWTH = 0.5

_MOST_LATENESS = 0.07
"""Longest pause before the next order is due, as a share of a step.

A guest that slept for its whole last wait would be late once the others are faster, and make them wait in turn.
"""

_IDLE_POLLS = 5
"""Polls in the time of a piece of work, while the guest waits far longer than usual."""

_LONGEST_POLL = (0.25, 2.0)
"""Least and most seconds to which the pause between two polls grows."""

_SMALL = 8 << 10
"""Bytes of answers that may stay in the outbox after the lead has them. It would read larger ones with every poll."""

_KEPT_NUMBERS = 4096
_FAREWELL_TIMEOUT = 20.0
_WARN_AFTER = 10.0


class TurnedAway(RunError):
    """The lead does not want this guest."""


class GuestHost:
    """One guest, from its first message to its last. Other threads may read its attributes, and tell it to leave.

    Args:
        say: Function that shows a line to the guest's user.

    Attributes:
        heard: Monotonic time of the lead's last message, or of the guest's start.
        looked: Monotonic time at which the orders were last read.
        has_lead: False once the lead has said that it writes no more.
    """

    def __init__(
        self, store: RunStore, terms: GuestTerms, name: str, transport: Transport, say: Callable[[str], None]
    ) -> None:
        self.name = name
        self.heard = time.monotonic()
        self.looked = self.heard
        self.has_lead = True
        self._key = f"{name}/{secrets.token_hex(8)}"
        self._store = store
        self._mailboxes = store.mailboxes()
        self._say = say
        self._changed = asyncio.Event()
        self._woken = asyncio.Event()
        self._replicas = OwnReplicas(store, terms, transport, say, self._changed.set)
        self._uploads = Uploads(self._mailboxes, self._key, say)
        self._has_delay = bool(terms.config.delay)
        self._after_work = Polls(self._mailboxes.least_interval, _POLL_GROWTH)
        self._waiting: Polls | None = None  # from an answer to the next order
        self._work_seconds = 0.0
        self._answered: dict[str, float] = {}  # time of each replica's last answer
        self._token = ""
        self._status = b""
        self._asked: set[int] = set()
        self._begun: dict[int, None] = {}
        self._running: dict[asyncio.Task[None], Order] = {}
        self._replies: dict[int, Replies] = {}  # to the orders that run
        self._parcels: dict[str, asyncio.Task[bytes]] = {}
        self._answers: dict[int, Answer] = {}
        self._offered: dict[str, int] = {}
        self._sequence = 0
        self._written_size = 0
        self._farewell = ""
        self._is_abandoning = False
        self._error: ZorayError | None = None
        self._failing_since = math.inf
        self._has_warned = False

    @property
    def status(self) -> RunStatus | None:
        """Return what the lead has last said of the run. It is decoded only here, since no work waits for it.

        Raises:
            MalformedRecord: The lead has another version.
        """
        status = self._status
        return records.read_value(status, RunStatus, records.untrusted(mail.MAX_PROCESSES)) if status else None

    @property
    def silence(self) -> float:
        """Return the seconds for which the lead is known to have written nothing. An outage here does not count."""
        return self.looked - self.heard

    def leave(self, farewell: str) -> None:
        """Begin no further item, and end `run` once the answers to the others are written."""
        self._farewell = self._farewell or farewell
        self._replicas.is_leaving = True

    def abandon(self) -> None:
        """After `leave`, wait for no answer any more."""
        self._is_abandoning = True

    async def run(self) -> None:
        """Serve one lead after the other, until `leave`.

        Raises:
            ZorayError: The guest cannot go on, or is turned away.
        """
        loops = (self._replicas.keep_alive(), self._keep_reading(), self._keep_writing())
        tasks = [asyncio.create_task(loop) for loop in loops]
        try:
            while not self._replicas.is_leaving or any(map(_is_work, self._running.values())):
                await asyncio.sleep(0.25)
                for work in self._running if self._is_abandoning else ():
                    work.cancel()
                for task in tasks:
                    if task.done():
                        task.result()
            error = self._error or self._replicas.error
            self._farewell = error.what if error else self._farewell
            self._changed.set()
            await asyncio.wait([tasks[-1]], timeout=_FAREWELL_TIMEOUT)
        finally:
            for task in (*tasks, *self._running):
                task.cancel()
            self._uploads.close()
            await asyncio.gather(*tasks, *self._running, return_exceptions=True)
        if isinstance(error, TurnedAway):  # the lead no longer follows this outbox
            await asyncio.to_thread(self.remove_outbox)
        if error:
            raise error

    def remove_outbox(self) -> None:
        """Delete the outbox and the stored replies after `run`, if no lead will."""
        self._uploads.remove_all()
        with suppress(MailError):
            self._mailboxes.remove([mail.outbox_of(self._key)])

    def _fail(self, error: ZorayError) -> None:
        self._error = self._error or error
        self._replicas.is_leaving = True

    async def _keep_reading(self) -> None:
        polled = -math.inf
        while True:
            while (pause := self._next_poll(polled) - time.monotonic()) > 0:
                self._woken.clear()
                await wait_at_most(self._woken, pause)
            polled = time.monotonic()
            try:
                data = await asyncio.to_thread(self._mailboxes.read, mail.CURRENT, mail.MAX_SIZE)
                has_news = data is not None and self._take(mail.read_orders(data))
            except MailError as error:
                self._note_outage(error)
                has_news = False
            except records.MalformedRecord as error:
                self._fail(RunError(f"The lead's orders cannot be read: {error.what}", advice=error.advice))
                return
            else:
                self.looked = max(polled, self.heard)
                self._replicas.store_is_up.set()
            if not has_news and self._waiting:
                self._waiting.missed(polled)

    def _next_poll(self, polled: float) -> float:
        """Return the time of the next poll."""
        if self._running and not self._expects_orders():
            return polled + mail.HEARTBEAT
        least, most = _LONGEST_POLL
        longest = max(least, min(most, self._work_seconds / _IDLE_POLLS))
        if self._waiting:
            early = _MOST_LATENESS * (self._work_seconds + self._waiting.expected)
            due = min(self._waiting.next_poll(longest, early), polled + mail.HEARTBEAT)
            return max(due, polled + self._mailboxes.least_interval)
        return polled + longest

    def _expects_orders(self) -> bool:
        """Return whether a replica is idle, or in a run with a delay lacks the work that follows its present one."""
        orders = Counter(
            order.replica for order in self._running.values() if not (self._has_delay and _is_digest(order))
        )
        return any(orders[replica] < (2 if self._has_delay else 1) for replica in self._replicas.offer)

    def _take(self, orders: mail.Orders) -> bool:
        """Follow the lead's message. Return whether it has a new order."""
        if orders.token == self._token:
            return False
        is_first = not self._token
        self._token = orders.token
        if not is_first:  # it may be from a lead that is long gone
            self.heard = time.monotonic()
        self.has_lead = not orders.is_last
        own = orders.guests.get(self._key, GuestOrders())
        if self._key in orders.guests or not is_first:
            self._status = orders.status
        if own.refusal:
            advice = f"`zoray status {self._store.address}` shows the run"
            self._fail(TurnedAway(f"The lead has turned this guest away: {own.refusal}", advice=advice))
        for replica, reason in own.dismissed.items():
            self._replicas.end(replica, reason, fault=False)
        self._asked = {order.number for order in own.orders}
        self._forget_answers(is_polled=len(orders.guests) <= self._mailboxes.most_polled)
        new = [order for order in own.orders if order.number not in self._begun and not self._replicas.is_leaving]
        for order in new:
            self._begun[order.number] = None
            self._running[asyncio.create_task(self._carry_out(order))] = order
        while len(self._begun) > _KEPT_NUMBERS:
            del self._begun[next(iter(self._begun))]
        if new and self._waiting:
            self._waiting.arrived()
            self._waiting = None
        return bool(new)

    def _forget_answers(self, is_polled: bool) -> None:
        """Drop the answers that nobody waits for. Should their orders come back, they are carried out again.

        Args:
            is_polled: Whether the lead reads the outbox also while it is unchanged.
        """
        for number in self._answers.keys() - self._asked:
            del self._answers[number]
            self._begun.pop(number, None)
        small = _SMALL if is_polled else mail.MAX_OUTBOX
        if self._written_size > small + sum(answer.size for answer in self._answers.values()):
            self._changed.set()

    async def _carry_out(self, order: Order) -> None:
        received = time.monotonic()
        try:
            if order.parcel:
                order = replace(order, requests=(await self._share_parcel(order.parcel),))
            answer = await self._answer(order)
        finally:
            task = asyncio.current_task()
            assert task is not None
            del self._running[task]
        if answer is None:
            self._begun.pop(order.number, None)
            if order.replica not in self._replicas.offer:
                self._changed.set()
            self._woken.set()
            return
        self._answers[order.number] = answer
        began = max(received, self._answered.get(order.replica, received))
        self._answered[order.replica] = time.monotonic()
        if _is_work(order):
            self._work_seconds = max(time.monotonic() - began, 0.7 * self._work_seconds)
            self._waiting = self._after_work
        else:  # the next request of a handshake comes at once
            self._waiting = Polls(self._mailboxes.least_interval, _POLL_GROWTH)
        self._waiting.begin(time.monotonic())
        self._changed.set()
        self._woken.set()

    async def _answer(self, order: Order) -> Answer | None:
        """Run an order, and store its large replies. The replica is free for its next order meanwhile."""

        def is_asked() -> bool:
            return order.number in self._asked

        def is_wanted(seconds: float) -> bool:
            return is_asked() and not (self._replicas.is_leaving and seconds > _FAREWELL_TIMEOUT)

        replies = Replies(partial(self._uploads.store, order.number, is_wanted=is_wanted), self._held_bytes)
        self._replies[order.number] = replies
        try:
            answer = await self._replicas.carry_out(order, replies, is_asked)
            return answer if answer is None or answer.error else await replies.added_to(answer)
        finally:
            replies.cancel()
            del self._replies[order.number]

    def _held_bytes(self) -> int:
        in_outbox = sum(answer.size for answer in self._answers.values())
        return in_outbox + sum(replies.size for replies in self._replies.values())

    async def _share_parcel(self, name: str) -> bytes:
        """Return a large request. Replicas that join together get the same one, which is read once."""
        if name not in self._parcels:
            self._parcels[name] = asyncio.create_task(self._read_parcel(name))
            self._parcels[name].add_done_callback(lambda _: self._parcels.pop(name))
        return await self._parcels[name]

    async def _read_parcel(self, name: str) -> bytes:
        while True:
            try:
                return await asyncio.to_thread(self._mailboxes.read, f"{ORDERS}/{name}", mail.MAX_PARCEL) or b"R"
            except MailError as error:
                self._note_outage(error)
                await asyncio.sleep(1.0)

    async def _keep_writing(self) -> None:
        """Write the outbox whenever it changes. Return after the farewell."""
        while True:
            await asyncio.sleep(self._mailboxes.pause_before(mail.outbox_of(self._key)))
            self._changed.clear()
            is_last = bool(self._farewell) and not any(map(_is_work, self._running.values()))
            try:
                await self._write(self._farewell if is_last else "")
            except MailError as error:
                if isinstance(error, MailDenied) and self._sequence == 1:
                    place = self._store.locate(mail.outbox_of(self.name))
                    advice = "allow that (docs/guests.md has a policy), or give the --name that is allowed"
                    self._fail(StorageError(f"This guest may not write below {place}/: {error}.", advice=advice))
                    return
                self._note_outage(error)
                await asyncio.sleep(0.5)
                continue
            if self._has_warned:
                self._say("the store is back")
            self._failing_since = math.inf
            self._has_warned = False
            if is_last:
                return
            await wait_at_most(self._changed, mail.HEARTBEAT)

    async def _write(self, farewell: str) -> None:
        answers: list[Answer] = []
        size = 0
        for answer in self._answers.values():  # the rest follows when the lead has these
            if size + answer.size <= 0.9 * mail.MAX_OUTBOX:
                answers.append(answer)
                size += answer.size
        # The lead drops the orders of a replica that is not listed, and one that has ended may still upload a pass.
        owing = {order.replica for order in self._running.values()}
        self._offered = {name: width for name, width in self._offered.items() if name in owing} | self._replicas.offer
        self._sequence += 1
        self._written_size = size if len(answers) == len(self._answers) else 2 * mail.MAX_OUTBOX
        replicas = self._replicas
        outbox = Outbox(self._sequence, self._offered, tuple(answers), farewell, replicas.progress, replicas.standing)
        await asyncio.to_thread(self._mailboxes.write, mail.outbox_of(self._key), records.write_reply(outbox))

    def _note_outage(self, error: MailError) -> None:
        self._replicas.store_is_up.clear()
        self._failing_since = min(self._failing_since, time.monotonic())
        if time.monotonic() - self._failing_since >= _WARN_AFTER and not self._has_warned:
            self._has_warned = True
            self._say(f"warning: waiting for {self._store.address}: {error}")


def _is_digest(order: Order) -> bool:
    with suppress(ValueError, struct.error):  # carrying it out says what is wrong
        return _is_work(order) and decode_request(order.requests[0])[0].kind is Kind.DIGEST
    return False


def _is_work(order: Order) -> bool:
    return bool(order.requests) and not records.is_record(order.requests[0])
