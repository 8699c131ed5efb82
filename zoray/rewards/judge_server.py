"""Requests to the server of `llm_judge`. They wait for it, and fewer are sent at once while it is busy.

OpenAI's client cannot do this: it gives a rate limit no more attempts than a failure, and never lowers the concurrency.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

_BACKOFF = 1.0
"""Seconds before the first retry. They double twice, and up to as many are added at random."""

_ATTEMPTS = 3
"""Number of failures after which a request ends. Those of a busy server do not count."""

_REPLIES_PER_RAISE = 16
"""Number of good replies after which a server that was busy gets one more request at once."""

_jitter = random.SystemRandom()  # the processes of a reward may share a seed


class ServerError(RuntimeError):
    """The server has replied with another status than 200."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"the server replies {status}: {text:.300}")
        self.status = status
        self.text = text


class _Temporary(ServerError):
    """A later attempt may work, after the `delay` in seconds that the server asks for."""

    delay = 0.0
    is_busy = False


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
    import tenacity

    failures: list[Any] = []
    backoff = tenacity.wait_exponential(_BACKOFF, max=4 * _BACKOFF)
    retrying = tenacity.AsyncRetrying(
        retry=tenacity.retry_if_exception_type((_Temporary, aiohttp.ClientConnectionError)),
        after=lambda state: failures.append(state.outcome and state.outcome.exception()),
        stop=lambda _: sum(not getattr(failure, "is_busy", False) for failure in failures) >= _ATTEMPTS,
        wait=lambda state: (getattr(failures[-1], "delay", 0) or backoff(state)) + _jitter.uniform(0, backoff(state)),
        reraise=True,
    )
    try:
        return await retrying(_ask_once, url, request)
    except asyncio.CancelledError as timeout:
        if failures:
            timeout.add_note(str(failures[-1]))
        raise


async def _ask_once(url: str, request: object) -> Any:
    import aiohttp
    import urllib3

    key = os.environ.get("ZORAY_JUDGE_API_KEY")
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    async with (
        _loads[url].slot() as ticket,
        aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(), trust_env=True) as session,
        session.request("GET" if request is None else "POST", url, json=request, allow_redirects=False) as reply,
    ):
        if reply.status == 200:
            _loads[url].note_reply()
            return await reply.json(content_type=None)
        text = (await reply.text()).replace(key, "***") if key else await reply.text()
        if (reply.status != 429 and reply.status < 500) or "insufficient_quota" in text:
            raise ServerError(reply.status, text)
        failure = _Temporary(reply.status, text)
        with suppress(KeyError, urllib3.exceptions.InvalidHeader):
            failure.delay = urllib3.Retry().parse_retry_after(reply.headers["Retry-After"])
        failure.is_busy = reply.status == 429 or "Retry-After" in reply.headers or _loads[url].note_failure(ticket)
        raise failure
