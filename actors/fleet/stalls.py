"""Tells slow replicas from stuck ones, by asking each replica whose reply takes a while.

A replica that advances may take any time. One that stands still is named as stuck, and is ended at the limit
`stall_timeout`. The time does not count while one of its machines is silent.

The work itself may be the cause, as when a user's loss waits for minutes. So after a replica was ended, requests of the
same kind get twice the limit, until one of them has not needed that.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol

from actors.membership.roster import Membership
from actors.metrics.status import Log
from actors.transport.link import Link

_INTERVAL = 1.0
"""Seconds between two looks at the requests under way."""

_ASKED_AFTER = 4.0
"""Seconds without a sign of progress after which a replica is asked. Short passes cost no question."""

_NAMED_AFTER = 20.0
_NAMED_AFTER_STEPS = 3
"""A replica is stuck after the larger of these seconds and these usual steps, or after half of the limit."""

_LIMIT = 120.0
_LIMIT_STEPS = 10
"""The default of `stall_timeout` is the larger of these seconds and these usual steps."""

_MAX_LIMIT_FACTOR = 32
"""Largest factor on the limit."""


class Watched(Protocol):
    """What `Stalls` needs of the fleet."""

    members: Membership

    def note_stuck(self, name: str, phase: str) -> None:
        """Note the phase in which a replica is stuck, or with "" that it is not."""

    def end(self, name: str, reason: str, *, fault: bool) -> None: ...


@dataclass(eq=False)
class _Request:
    """A request without a reply.

    Attributes:
        kind, phase: What it asks for, as in "pass", and in "the pass 2 of step 7".
        limit_factor: Its factor on the limit.
        since: Time of the last sign of progress, moved on by the time of any silence.
    """

    link: Link
    kind: str
    phase: str
    limit_factor: int
    since: float
    has_passed_limit: bool = False


class Stalls:
    """The requests under way, of all replicas.

    Attributes:
        usual_step: Seconds of a step's passes, or 0 before the first step.
        is_believed: Function that returns whether it counts if the replica of this name says that it advances.
    """

    def __init__(self, fleet: Watched, log: Log, stall_timeout: float | None) -> None:
        self.usual_step = 0.0
        self.is_believed: Callable[[str], bool] = lambda name: True
        self._fleet = fleet
        self._log = log
        self._stall_timeout = stall_timeout
        self._requests: dict[str, list[_Request]] = {}
        self._limit_factors: dict[str, int] = {}

    @property
    def limit(self) -> float:
        """Return the seconds without progress after which a replica is ended."""
        return self._stall_timeout or max(_LIMIT, _LIMIT_STEPS * self.usual_step)

    def is_stuck(self, name: str) -> bool:
        members = self._fleet.members
        place = members.replicas.get(name) or members.guests.get(name)
        return place is not None and bool(place.stuck_in)

    @contextmanager
    def awaiting(self, link: Link, kind: str, phase: str) -> Iterator[None]:
        """Watch a replica during the block, which waits for its reply. It serves its requests in order."""
        request = _Request(link, kind, phase, self._limit_factors.get(kind, 1), time.monotonic())
        requests = self._requests.setdefault(link.name, [])
        requests.append(request)
        try:
            yield
        finally:
            requests.remove(request)
            if requests:
                requests[0].since = time.monotonic()
            else:
                del self._requests[link.name]
        if not link.has_ended:
            self._fleet.note_stuck(link.name, "")
            if not request.has_passed_limit:
                self._limit_factors.pop(kind, None)

    async def watch(self) -> None:
        """Look at the requests until the task is cancelled."""
        while True:
            before = time.monotonic()
            await asyncio.sleep(_INTERVAL)
            now = time.monotonic()
            due = []
            for name, (request, *_) in self._requests.items():
                if request.link.has_ended:
                    continue
                if self._is_silent(name):
                    request.since = min(now, request.since + now - before)
                elif now - request.since >= min(_ASKED_AFTER, self.limit / 4):
                    due.append(request)
            await asyncio.gather(*map(self._ask, due))

    async def _ask(self, request: _Request) -> None:
        link = request.link
        try:
            places = await link.standstill()
        except Exception as error:  # the cluster's head may be restarting, which is no fault of the replica
            logging.getLogger(__name__).info("the progress of replica %s is not known: %r", link.name, error)
            places = None
        if link.has_ended or request not in self._requests.get(link.name, ()) or self._is_silent(link.name):
            return
        if places is None and self.is_believed(link.name):
            request.since = time.monotonic()
            self._fleet.note_stuck(link.name, "")
        else:
            self._judge(request, places or [])

    def _judge(self, request: _Request, places: list[str]) -> None:
        """Name or end a replica that stands still. It is never both at once: this process may have been frozen."""
        name = request.link.name
        members = self._fleet.members
        still = time.monotonic() - request.since
        limit = self.limit * request.limit_factor
        request.has_passed_limit |= still >= self.limit
        if not self.is_stuck(name):
            if still >= min(max(_NAMED_AFTER, _NAMED_AFTER_STEPS * self.usual_step), self.limit / 2):
                text = f"replica {name} on {members.hosts_of(name)} is stuck in {request.phase}"
                self._log.warn(f"{text}. It is ended after {limit:.0f} s without progress (stall_timeout)")
                for rank, place in enumerate(places):
                    self._log.say(f"process {rank} of replica {name} {place}")
                self._fleet.note_stuck(name, request.phase)
        elif still >= limit:
            self._limit_factors[request.kind] = min(2 * request.limit_factor, _MAX_LIMIT_FACTOR)
            reason = f"it was stuck in {request.phase} for {limit:.0f} s, on {members.hosts_of(name)}"
            if request.link.joining is not None:
                self._log.warn(f"replica {name} cannot join: {reason}")
            self._fleet.end(name, reason, fault=True)

    def _is_silent(self, name: str) -> bool:
        members = self._fleet.members
        return bool(members.silent and members.silent_nodes_of(name))
