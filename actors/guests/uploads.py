"""A guest's replies on their way to the lead. A large one is stored once, while its replica goes on."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from actors.transport import mail
from actors.transport.mail import Answer
from zoray.ledger.store.mail import GUESTS, Mailboxes, MailError

_PARALLEL = 4
"""Uploads at a time. They have threads of their own, so that no heartbeat waits for them."""

_TINY = 1 << 10
"""Bytes of a reply that is in the outbox, however full that is."""

_ROOM = mail.MAX_OUTBOX // 4
"""Bytes of replies in the outbox from which further ones are stored. Each write of the outbox repeats them."""

_RETRY_INTERVAL = 1.0
_WARN_AFTER = 10.0


class Uploads:
    """The objects that one guest stores. The lead deletes them.

    Args:
        key: NAME/SESSION.
        say: Function that shows a line to the guest's user.
    """

    def __init__(self, mailboxes: Mailboxes, key: str, say: Callable[[str], None]) -> None:
        self._mailboxes = mailboxes
        self._key = key
        self._say = say
        self._threads = ThreadPoolExecutor(_PARALLEL, "upload")
        self._has_stored = False

    async def store(self, order: int, index: int, reply: bytes, is_wanted: Callable[[float], bool]) -> bool:
        """Store a reply, and return whether it is stored.

        Args:
            is_wanted: Function from the seconds since the first attempt to whether there is another.
        """
        name = mail.reply_of(self._key, order, index)
        self._has_stored = True
        began = time.monotonic()
        warn_at = began + _WARN_AFTER
        while is_wanted(time.monotonic() - began):
            try:
                await asyncio.get_running_loop().run_in_executor(self._threads, self._mailboxes.write, name, reply)
            except MailError as error:
                if time.monotonic() >= warn_at:
                    self._say(f"warning: waiting to store a reply of {len(reply):,} bytes as {name}: {error}")
                    warn_at = math.inf
                await asyncio.sleep(_RETRY_INTERVAL)
            else:
                return True
        return False

    def close(self) -> None:
        """Begin no further upload."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def remove_all(self) -> None:
        """Delete what is left after `close`, if no lead will."""
        self._threads.shutdown()
        with suppress(MailError):
            for name in self._mailboxes.outboxes() if self._has_stored else ():
                if (place := mail.stored_reply(name)) and place.guest == self._key:
                    self._mailboxes.remove([f"{GUESTS}/{name}"])  # a guest's policy may allow no deletes in bulk


class Replies:
    """Collects the replies to one order.

    Args:
        store: Function that stores the reply with an index, and returns whether it has.
        held: Function that returns the bytes of all replies that are in the outbox, or will be.

    Attributes:
        size: Bytes of those that will be in the outbox.
    """

    def __init__(self, store: Callable[[int, bytes], Awaitable[bool]], held: Callable[[], int]) -> None:
        self.size = 0
        self._store = store
        self._held = held
        self._inline: list[bytes] = []
        self._stored: dict[int, int] = {}
        self._uploads: list[asyncio.Future[bool]] = []

    def add(self, reply: bytes) -> None:
        """Take the next reply. If it is large, its upload begins now."""
        size = len(reply)
        if size <= _TINY or (size <= mail.MAX_INLINE and self._held() + size <= _ROOM):
            self.size += size
            self._inline.append(reply)
            return
        index = len(self._inline)
        self._inline.append(b"")
        self._stored[index] = size
        self._uploads.append(asyncio.ensure_future(self._store(index, reply)))

    async def added_to(self, answer: Answer) -> Answer | None:
        """Return an answer with these replies once they are stored, or None if an upload was given up."""
        if not all(await asyncio.gather(*self._uploads)):
            return None
        return replace(answer, replies=tuple(self._inline), stored=self._stored)

    def cancel(self) -> None:
        """Drop the uploads that have not begun."""
        for upload in self._uploads:
            upload.cancel()
