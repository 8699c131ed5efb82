"""The lead's end of what is too large for a mailbox: stores requests, fetches guests' replies, and deletes both."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from actors.transport import mail
from actors.transport.mail import Answer
from actors.transport.records import MalformedRecord
from zoray.errors import ResourceError
from zoray.ledger.store.mail import GUESTS, ORDERS, Mailboxes, MailDenied, MailError

_LARGE_READS = 8
"""Replies that are read at a time. The other connections are left to outboxes and commits."""

_RETRY_INTERVAL = 0.5


class Parcels:
    """The large messages of one coordinator. A request that fails is repeated while `is_wanted` returns True.

    Args:
        call: Function that calls one which waits for the store.
        warn: Function that shows a warning once.
    """

    def __init__(self, mailboxes: Mailboxes, call: Callable[..., Awaitable[Any]], warn: Callable[[str], None]) -> None:
        self._mailboxes = mailboxes
        self._call = call
        self._warn = warn
        self._requests: set[str] = set()
        self._storing = asyncio.Lock()
        self._reads = asyncio.Semaphore(_LARGE_READS)

    async def store(self, request: bytes, is_wanted: Callable[[], bool]) -> str:
        """Store a request unless that is done, and return its name. Raise `ConnectionError` if it is given up."""
        name: str = await self._call(lambda: hashlib.sha256(request).hexdigest()[:32])
        async with self._storing:
            if name not in self._requests:
                await self._repeated(is_wanted, self._mailboxes.write, f"{ORDERS}/{name}", request)
                self._requests.add(name)
        return name

    async def fetch(self, guest: str, answer: Answer, most_bytes: int, is_wanted: Callable[[], bool]) -> Answer:
        """Return an answer with its stored replies in their places.

        Args:
            guest: NAME/SESSION.
            most_bytes: Size that those replies may have together.

        Raises:
            MalformedRecord: They are larger, or not as the answer says.
            ResourceError: One is missing. A lead that does not know yet that it has lost the run may have deleted it.
            ConnectionError: They are given up.
        """
        if (total := sum(answer.stored.values())) > most_bytes:
            raise MalformedRecord(f"Its replies have {total:,} bytes, and may have {most_bytes:,}.")
        replies = list(answer.replies)

        async def read(index: int, size: int) -> None:
            name = mail.reply_of(guest, answer.number, index)
            async with self._reads:
                reply = await self._repeated(is_wanted, self._mailboxes.read, name, size)
            if reply is None:
                raise ResourceError(f"its reply {name} is missing")
            if len(reply) != size:
                raise MalformedRecord(f"{name} does not have {size:,} bytes.")
            replies[index] = reply

        reads = [asyncio.create_task(read(*entry)) for entry in answer.stored.items()]
        try:
            await asyncio.gather(*reads)
        finally:
            for task in reads:
                task.cancel()
        return replace(answer, replies=tuple(replies), stored={})

    async def sweep(self, listed: Iterable[str], awaited: Collection[tuple[str, int]]) -> None:
        """Delete the stored replies among some names below `GUESTS`, whichever guest or lead has left them.

        Args:
            awaited: Guest and number of the orders whose replies stay.
        """
        places = ((name, mail.stored_reply(name)) for name in listed)
        if names := [f"{GUESTS}/{name}" for name, place in places if place and place not in awaited]:
            try:
                await self._call(self._mailboxes.remove, names)
            except MailDenied:
                what = f"the lead may not delete what guests store in {GUESTS}/, so their passes fill the store"
                self._warn(f"{what}: allow that. In a shared folder, give all users one group and `umask 002`")
            except MailError:
                pass  # the next listing has them again

    async def remove_all(self) -> None:
        """Delete all requests and replies, once no order is open. Raise `MailError` if the store fails."""
        await self._call(self._mailboxes.remove, [f"{ORDERS}/{name}" for name in self._requests])
        await self.sweep(await self._call(self._mailboxes.outboxes), ())

    async def _repeated(self, is_wanted: Callable[[], bool], function: Callable[..., Any], *arguments: Any) -> Any:
        while True:
            with suppress(MailError):
                return await self._call(function, *arguments)
            if not is_wanted():
                raise ConnectionError
            await asyncio.sleep(_RETRY_INTERVAL)
