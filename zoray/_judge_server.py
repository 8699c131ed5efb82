"""Requests to the server of `llm_judge`. They wait for it, and fewer are sent at once while it is busy."""

from __future__ import annotations

import asyncio
import math
import os
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from email.utils import parsedate_to_datetime
from typing import Any

_RETRY_DELAYS = (1.0, 4.0)
"""Seconds before each retry when the server fails or restarts. Under a rate limit, the last one is repeated."""

_REPLIES_PER_RAISE = 16
"""Number of good replies after which a server that was busy gets one more request at once."""

_jitter = random.SystemRandom()


class ServerError(RuntimeError):
    """The server has replied with another status than 200."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"the server replies {status}: {text:.300}")
        self.status = status
        self.text = text


class _Load:
    """Limits the requests that one address gets at once."""

    def __init__(self) -> None:
        self._limit = math.inf
        self._company: dict[object, int] = {}  # of each open request: the most that were open together with it
        self._waiting: list[asyncio.Event] = []

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[object]:
        while len(self._company) + 1 > self._limit:
            self._waiting.append(is_free := asyncio.Event())
            await is_free.wait()
        ticket = object()
        count = len(self._company) + 1
        self._company = {other: max(most, count) for other, most in self._company.items()} | {ticket: count}
        try:
            yield ticket
        finally:
            del self._company[ticket]
            for is_free in self._waiting:
                is_free.set()
            self._waiting.clear()

    def note_reply(self) -> None:
        self._limit += 1 / _REPLIES_PER_RAISE

    def note_failure(self, ticket: object) -> bool:
        """Return whether other requests were open, which may be why this one has failed. If so, halve the limit."""
        together = self._company[ticket]
        if together > 1:
            self._limit = min(self._limit, together // 2)
        return together > 1


_loads = defaultdict[str, _Load](_Load)


async def ask(url: str, request: object = None) -> Any:
    """Return the server's JSON. The caller of a judge limits the time."""
    import aiohttp

    key = os.environ.get("ZORAY_JUDGE_API_KEY")
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    method = "GET" if request is None else "POST"
    load = _loads[url]
    retries = 0
    async with aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(), trust_env=True) as session:
        while True:
            asked = None
            is_limited = was_crowded = False
            failure: Exception
            try:
                async with (
                    load.slot() as ticket,
                    session.request(method, url, json=request, allow_redirects=False) as reply,
                ):
                    if reply.status == 200:
                        load.note_reply()
                        return await reply.json(content_type=None)
                    text = (await reply.text()).replace(key, "***") if key else await reply.text()
                    failure = ServerError(reply.status, text)
                    if (reply.status != 429 and reply.status < 500) or "insufficient_quota" in text:
                        raise failure
                    asked = _retry_after(reply.headers)
                    is_limited = reply.status == 429 or asked is not None
                    was_crowded = not is_limited and load.note_failure(ticket)
            except aiohttp.ClientConnectionError as error:
                failure = error
            if not (is_limited or was_crowded) and retries >= len(_RETRY_DELAYS):
                raise failure
            delay = _RETRY_DELAYS[min(retries, len(_RETRY_DELAYS) - 1)]
            retries += not was_crowded
            try:
                await asyncio.sleep((delay if asked is None else asked) + _jitter.uniform(0, delay))
            except asyncio.CancelledError as timeout:
                timeout.add_note(str(failure))
                raise


def _retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the seconds that a server asks for, as a number or as a date."""
    with suppress(KeyError, ValueError):
        return max(0.0, float(headers["Retry-After"]))
    with suppress(KeyError, ValueError):
        return max(0.0, parsedate_to_datetime(headers["Retry-After"]).timestamp() - time.time())
    return None
