"""Who scrapes a run, so that its metrics do not end before each of them has read the last values."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from typing import NamedTuple

_LONGEST_INTERVAL = 60.0
"""Seconds between two scrapes up to which a run waits. It is Prometheus' default."""

_SLACK = 5.0


class _Scraper(NamedTuple):
    """A client, and whether it has said that it is a Prometheus."""

    address: str
    is_prometheus: bool


class _Scrape(NamedTuple):
    """The time of a scraper's latest scrape, and the time after which no further one is expected."""

    at: float
    deadline: float


class Scrapes:
    """The latest scrape of each client. Only one event loop may use it."""

    def __init__(self) -> None:
        self._latest: dict[_Scraper, _Scrape] = {}
        self._changed = asyncio.Event()
        self._is_given_up = False

    def add(self, address: str, is_prometheus: bool) -> None:
        """Note that a client reads the metrics now."""
        now = time.monotonic()
        scraper = _Scraper(address, is_prometheus)
        interval = now - self._latest[scraper].at if scraper in self._latest else math.inf
        self._latest = {other: scrape for other, scrape in self._latest.items() if scrape.deadline > now}
        self._latest[scraper] = _Scrape(now, now + min(2 * interval, _LONGEST_INTERVAL) + _SLACK)
        self._changed.set()

    def give_up(self) -> None:
        """End the wait in progress, and any later one at once."""
        self._is_given_up = True
        self._changed.set()

    async def wait_for_next(self, only_prometheus: bool) -> None:
        """Wait until each scraper has read the metrics once more, or is overdue."""
        awaited = {who: scrape for who, scrape in self._latest.items() if who.is_prometheus or not only_prometheus}
        for scraper, scrape in awaited.items():
            with suppress(TimeoutError):
                async with asyncio.timeout(scrape.deadline - time.monotonic()):
                    while self._latest.get(scraper) is scrape and not self._is_given_up:
                        self._changed.clear()
                        await self._changed.wait()
