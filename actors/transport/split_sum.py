"""The coordinator's side of a sum that is split by blocks: it starts reducers, checks their work, and replaces them.

Replicas keep the slices of their passes until the commit, so a reducer holds nothing that another cannot fetch again.
No step waits for a reducer to start: the others share its blocks meanwhile. Without any, the coordinator has them all.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any, Protocol, cast

from actors.transport.reducer import Reducer, SumOrder, Unusable
from actors.transport.reducer_shares import choose, share_blocks
from zoray.step.codecs.columns import Columns
from zoray.step.codecs.jobs import Add, Compare, Job, Mean, MeanBlocks
from zoray.step.codecs.rounding import Rounding
from zoray.step.codecs.slices import Cut
from zoray.step.codecs.sum_check import SumCheck
from zoray.step.records import EncodedGradient, Held, PassesLost, SplitSketches

_LEAST_TIMEOUT = 10.0
"""Seconds before which no slice counts as lost. A reducer has twice the time of its slices for its reply."""

_FIRST_RATE = 5e5
"""Bytes a second that a link is taken to carry until a step has been summed."""

_LATER_RATE = 2e7
"""The same afterward, when the times of recent jobs count too."""

_SLOWDOWN = 4.0
"""Multiple of the longest recent job's time that a job may take."""

_MAX_FAULTS = 3
"""Jobs that lose passes or reducers, without a sum between them, after which the coordinator sums for a while."""

_FIRST_PAUSE = 60.0
"""Seconds of that while, and of the rest of a machine whose reducer has failed twice. Both double, up to an hour."""

_LONGEST_PAUSE = 3600.0


class ReducerHosts(Protocol):
    """What a transport offers for reducers. A machine has one at most. Two threads use it."""

    @property
    def own(self) -> str:
        """Return the coordinator's machine."""

    def start(self, machine: str) -> None:
        """Ask for a `Reducer`'s process, without waiting. It ends with this process."""

    def has_started(self, machine: str) -> bool:
        """Return whether a call would not have to wait for its start, because that is over or has failed."""

    def avoid_links(self) -> None:
        """Send nothing from one worker to another, not even commits, until they `reach_each_other`."""

    def reach_each_other(self, machines: Collection[str]) -> bool:
        """Return whether a test has shown that these reducers can fetch from each other. It never waits for one."""

    def end(self, machine: str) -> None:
        """Kill a reducer."""

    def call(self, order: SumOrder, shares: Mapping[str, range], seconds: float) -> Mapping[str, object]:
        """Return the reply of each reducer for its blocks, or an exception that says why none came in that time."""

    def hold(self, slices: Sequence[bytes]) -> object:
        """Offer a message's slices to the reducers, for as long as the returned place exists."""

    def fetch(self, wanted: Mapping[int, tuple[object, range]], seconds: float) -> Mapping[int, Sequence[object]]:
        """Be the `Fetch` of the coordinator's own reducer."""

    def spread(self, record: bytes) -> None:
        """Let the reducers' machines fetch a commit before their replicas ask for it."""

    def interrupt(self) -> None:
        """Make the `call` or `fetch` that is under way stop waiting for slices, and for reducers that were ended."""

    def close(self) -> None:
        """Make `call` and `fetch` return at once, from now on."""


@dataclass
class _Message:
    """A message of recent jobs. `held` is None while only the coordinator has its bytes."""

    sketches: EncodedGradient
    key: int
    held: Held | None
    is_lost: bool = False
    is_malformed: bool = False


class SplitSum:
    """The `Reducers` of a run on a cluster. One thread calls `run`, and the coordinator's loop all other methods.

    Attributes:
        cut: How replicas cut their messages now, or None if they send them whole.
        warnings: Lines for the log, which the caller takes out.
        received: Bytes of the reducers' replies so far.
    """

    def __init__(self, columns: Columns, hosts: ReducerHosts, clock: Callable[[], float] = time.monotonic) -> None:
        self.cut: Cut | None = None
        self.warnings = deque[str]()
        self.received = 0
        self._columns = columns
        self._message_bytes = columns.blocks * (1 + Rounding(columns.bits).block_bytes)
        self._hosts = hosts
        self._clock = clock
        self._own = Reducer(hosts.fetch)
        self._lock = threading.RLock()  # of the attributes down to `_shares`
        self._machines: Mapping[str, int] = {}
        self._names: Mapping[str, str] = {}
        self._passes = 0
        self._started: set[str] = set()
        self._failures = Counter[str]()
        self._rests_until: dict[str, float] = {}
        self._paused_until = -math.inf
        self._needs_test = False
        self._shares: dict[str, range] = {}
        self._pauses = 0
        self._interruptions = 0
        self._faults = 0
        self._has_summed = False
        self._durations = deque[float](maxlen=64)
        self._keys = count()
        self._messages: dict[int, _Message] = {}  # by the id of the sketches
        self._sent: frozenset[int] = frozenset()
        self._sent_to: Mapping[str, range] = {}

    def follow(self, machines: Mapping[str, int], passes: int, names: Mapping[str, str] | None = None) -> None:
        """Start and end reducers for steps of this many passes, on `summing_machines` with these host names."""
        with self._lock:
            self._machines = machines
            self._names = names or {}
            self._passes = passes
            self._plan()

    def spread(self, record: bytes) -> None:
        """Send a commit to the reducers' machines, without waiting."""
        self._hosts.spread(record)

    def interrupt(self) -> None:
        """End the job that may wait for a silent machine. It raises `PassesLost`, and blames nobody."""
        self._interruptions += 1
        self._hosts.interrupt()

    def close(self) -> None:
        """End the reducers. A job that waits for them fails."""
        self._hosts.close()
        self.follow({}, 0)

    def run[Value](self, job: Job[Value], messages: Sequence[EncodedGradient]) -> list[Value]:
        entries = self._entries(messages, keeps_others=isinstance(job, Compare))
        is_split = any(isinstance(message, SplitSketches) for message in messages)
        tries_alone = False
        while True:  # each round without values ends a reducer, and a few of them end all
            lost = [entry.sketches for entry in entries if entry.is_lost]
            malformed = [entry.sketches for entry in entries if entry.is_malformed]
            if lost or malformed:
                raise PassesLost(lost, malformed)
            shares = self._plan() if is_split and not tries_alone else {}
            if shares and self._can_wait(job, entries):
                return []
            values = self._ask(job, entries, shares)
            if values is not None:
                if tries_alone:
                    self._rest("the gradient reducers could not fetch passes that the coordinator can")
                return cast(list[Value], values)
            tries_alone = bool(shares) and any(entry.is_lost for entry in entries)
            if tries_alone:  # workers may reach the head, and not each other
                self._sent_to = {}
                for entry in entries:
                    entry.is_lost = False

    def _can_wait(self, job: object, entries: list[_Message]) -> bool:
        """Return whether a job would add fewer passes than are still awaited. It costs a call to each reducer."""
        return isinstance(job, Add) and sum(entry.key not in self._sent for entry in entries) < job.awaited

    def _entries(self, messages: Sequence[EncodedGradient], keeps_others: bool) -> list[_Message]:
        """Return what is known of these messages. Forgetting the others lets their replicas free them."""
        for sketches in messages:
            if id(sketches) not in self._messages:
                held = sketches.held if isinstance(sketches, SplitSketches) else None
                self._messages[id(sketches)] = _Message(sketches, next(self._keys), held)
        entries = [self._messages[id(sketches)] for sketches in messages]
        if not keeps_others:
            self._messages = {id(entry.sketches): entry for entry in entries}
        return entries

    def _ask(self, job: Job[Any], entries: list[_Message], shares: Mapping[str, range]) -> list[object] | None:
        """Return the values of the reducers, or of the coordinator's own if there are none. None after a fault."""
        interruptions = self._interruptions
        order = self._order(job, entries, shares)
        began = self._clock()
        if shares:
            replies = self._hosts.call(order, shares, 2 * order.seconds)
        else:
            replies = {"": self._own.run(order, range(self._columns.blocks))}
        if interruptions != self._interruptions:
            for machine, reply in replies.items():
                if isinstance(reply, Exception):  # it may still run this order, and must get no other
                    self._replace(machine, str(reply))
            self._sent_to = {}
            raise PassesLost([], [])  # the state machine knows which are, and asks again
        check = None
        if shares and isinstance(job, Mean):
            check = SumCheck(job, [entry.sketches for entry in entries], self._columns)
        values = []
        for machine, blocks in (shares or {"": range(self._columns.blocks)}).items():
            reply = replies[machine]
            if isinstance(reply, Unusable) and {*reply.lost, *reply.malformed}.intersection(order.keys):
                for entry in entries:
                    entry.is_lost |= entry.key in reply.lost
                    entry.is_malformed |= entry.key in reply.malformed
            elif shares and not job.is_value(reply, Columns(order.bits, len(blocks))):
                self._replace(machine, str(reply) if isinstance(reply, Exception) else "its reply is malformed")
            elif check and not check.accepts(cast(MeanBlocks, reply), blocks):
                self._replace(machine, "its sum differs from the coordinator's on the sampled blocks, and is not used")
            else:
                values.append(reply)
        if len(values) < max(1, len(shares)):
            if not (shares and any(entry.is_lost for entry in entries)):  # otherwise the coordinator's own try counts
                self._note_fault()
            return None
        if shares:
            self._durations.append(self._clock() - began)
        if isinstance(job, Mean):
            self._note_sum(shares, cast(list[MeanBlocks], values))
        return values

    def _order(self, job: Job[Any], entries: list[_Message], shares: Mapping[str, range]) -> SumOrder:
        """Return the order for a job, with the places of the messages that these reducers have not been told of."""
        keys = tuple(entry.key for entry in entries)
        timeout = self._timeout(len(entries), max(map(len, shares.values()), default=self._columns.blocks))
        if not shares:
            own = {entry.key: _as_it_came(entry.sketches) for entry in entries}
            kept = frozenset(entry.key for entry in self._messages.values() if isinstance(job, Compare))
            return SumOrder(job, self._columns.bits, keys, own, kept, timeout)
        if shares != self._sent_to:
            self._sent = frozenset()
            self._sent_to = shares
        cut = _cut_for(self._columns, shares)
        new = {}
        for entry in entries:
            if entry.key not in self._sent:
                entry.held = entry.held or Held(cut.borders, self._hosts.hold(cut.slices(entry.sketches)))
                new[entry.key] = entry.held
        if not isinstance(job, Compare):
            self._sent = frozenset(keys)
        return SumOrder(job, cut.bits, keys, new, self._sent, timeout)

    def _timeout(self, messages: int, blocks: int) -> float:
        """Return the seconds in which a reducer must get its blocks of some messages. Each fault doubles them."""
        size = messages * self._message_bytes * blocks / self._columns.blocks
        seconds = _LEAST_TIMEOUT + size / (_LATER_RATE if self._has_summed else _FIRST_RATE)
        return (seconds + _SLOWDOWN * max(self._durations, default=0.0)) * 2.0 ** min(self._faults, _MAX_FAULTS)

    def _plan(self) -> dict[str, range]:
        """Start and end reducers, and return the blocks of those that get the next job."""
        with self._lock:
            now = self._clock()
            rested = {name: size for name, size in self._machines.items() if self._rests_until.get(name, now) <= now}
            wanted = choose(rested, self._message_bytes, self._passes)
            is_needless = len(wanted) == 1 and self._hosts.own in wanted
            if is_needless or now < self._paused_until or not share_blocks(wanted, self._columns.blocks, self._passes):
                wanted = {}
            for machine in self._started - wanted.keys():
                self._hosts.end(machine)
                self._sent_to = {}  # its successor would have none of the messages
            for machine in wanted.keys() - self._started:
                self._hosts.start(machine)
            self._started = set(wanted)
            usable = {machine: size for machine, size in wanted.items() if self._hosts.has_started(machine)}
            if self._needs_test and usable and len(usable) == len(wanted) and self._hosts.reach_each_other(usable):
                self._needs_test = False
                self.warnings.append("the gradient reducers have passed their test, and work again")
            if self._needs_test:
                usable = {}
            self._shares = share_blocks(usable, self._columns.blocks, self._passes)
            self.cut = _cut_for(self._columns, self._shares) if self._shares else None
            return self._shares

    def _replace(self, machine: str, reason: str) -> None:
        """End a reducer that has failed. The next plan starts another, after a rest if the last one failed too."""
        with self._lock:
            self._sent_to = {}
            if machine not in self._started:  # it was ended meanwhile
                return
            self._started.remove(machine)
            self._hosts.end(machine)
            if self._failures[machine]:
                self._rests_until[machine] = self._clock() + _pause(self._failures[machine] - 1)
            self._failures[machine] += 1
            host = self._names.get(machine, machine)
            self.warnings.append(f"the gradient reducer on {host} is replaced: {reason}")

    def _note_fault(self) -> None:
        self._faults += 1
        if self._faults >= _MAX_FAULTS:
            self._rest(f"the gradient reducers failed or lost passes {self._faults} times in a row")

    def _rest(self, cause: str) -> None:
        """Sum alone for a while, and after it until new reducers have passed a test beside the training."""
        with self._lock:
            if self._clock() < self._paused_until or not self._machines:
                return
            seconds = _pause(self._pauses)
            self._pauses += 1
            self._paused_until = self._clock() + seconds
            self._needs_test = True
            self._hosts.avoid_links()
            text = f"the coordinator sums all passes itself for {seconds:g} s or more, which is slower"
            self.warnings.append(f"{text}: {cause}. Can all machines reach each other?")
            self._plan()

    def _note_sum(self, shares: Mapping[str, range], values: Sequence[MeanBlocks]) -> None:
        self._messages = {}
        self._own.forget()
        self._sent = frozenset()
        self._faults = 0
        if shares:
            self._has_summed = True
            self._pauses = 0
            self.received += sum(len(scales) + len(packed) + a.nbytes + b.nbytes for scales, packed, a, b in values)
        with self._lock:
            for machine in shares:
                del self._failures[machine]


def _as_it_came(sketches: EncodedGradient) -> Held | EncodedGradient:
    return sketches.held if isinstance(sketches, SplitSketches) else sketches


def _cut_for(columns: Columns, shares: Mapping[str, range]) -> Cut:
    return Cut(columns.bits, (0, *(blocks.stop for blocks in shares.values())))


def _pause(earlier: int) -> float:
    return min(_LONGEST_PAUSE, _FIRST_PAUSE * 2.0 ** min(earlier, 10))
