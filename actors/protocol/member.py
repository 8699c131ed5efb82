"""What the state machine knows of one replica: its status, what it runs, how fast it is, and its round trip."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from statistics import median_low
from typing import NamedTuple

from actors.protocol.messages import Item
from zoray.step.records import Kind

FIRST_DEADLINE = 60.0
"""Seconds after which an item is late, as long as no item of its kind has been timed."""


MOST_SWEPT_ROUNDS = 32
"""Maximum number of rounds in a sweep. More would save little transfer, and lose more work if the replica dies."""


class Status(Enum):
    """What a replica may do. The package's docstring has this table in words."""

    WORKING = (True, True, True, True, True, True)
    FAILING = (True, True, True, False, False, True)
    LEAVING = (True, True, False, True, True, False)
    STUCK = (True, True, False, False, True, True)
    ON_TRIAL = (True, True, False, False, False, False)
    SUSPECT = (True, False, False, False, False, False)
    GONE = (False, False, False, False, False, False)

    def __init__(
        self, is_member: bool, is_present: bool, gets_work: bool, is_sound: bool, owes_check: bool, owes_digest: bool
    ) -> None:
        self.is_member = is_member
        self.is_present = is_present
        self.gets_work = gets_work
        self.is_sound = is_sound
        self.owes_check = owes_check
        self.owes_digest = owes_digest


class RoundTrip(NamedTuple):
    """How the scheduler allows for the latency of a replica's requests. The defaults are those of a call through Ray.

    Attributes:
        is_short: Whether a request costs almost no time. Such a replica gets one round or one sweep at a time, and any
            other its whole share of a step.
        margin: Seconds that are added to the replica's expected finishing time when shares are planned.
        head_start: Factor by which another replica must be expected to finish sooner, to repeat an item of this one.
        overdue: Expected further wait for a reply that is past its expected time, as a multiple of the excess. With 4,
            a reply that should have come 1 s ago is expected in 4 s.
        first_timeout: Minimum timeout of every replica's first item of a kind, once this replica has joined.
        reads_ledger: Whether the replica is sent only the newest commit, and reads earlier ones from the run's store.
    """

    is_short: bool = True
    margin: float = 0.0
    head_start: float = 1.5
    overdue: float = 0.0
    first_timeout: float = 0.0
    reads_ledger: bool = False


THROUGH_RAY = RoundTrip()
THROUGH_STORE = RoundTrip(
    is_short=False, margin=0.1, head_start=1.0, overdue=4.0, first_timeout=FIRST_DEADLINE, reads_ledger=True
)
"""The round trip of a guest, whose messages go through the run's folder or bucket.

A guest may be gone without anybody noticing, so others repeat its items readily.
"""


@dataclass(frozen=True, slots=True)
class Member:
    """A live replica, as the scheduler sees it.

    Attributes:
        held: Last known step of its weights.
        items, since: Its current assignment, and the time when that began. All items are of one step and one kind.
        misses, failed_kind: Number of its errors since it last ran a pass, or an item of the kind that failed last.
        draining: Whether it was asked to leave.
        proven: Whether its digest has agreed with another replica's since it joined.
        width: Number of its processes that run items of their own, one each in a *round*. It is 1 for a pipeline.
        stages: Number of processes through which each item goes: the shards of a pipeline, and otherwise 1.
        timeout: Seconds before which its current assignment is not late, however fast other replicas are.
        pass_seconds: Duration of its last pass, or 0 before the first.
        rounds: Number of rounds in its current assignment.
        times: Durations of its recent rounds, for each kind of item.
        sent: Step up to which it has been sent the commits.
        worked: Step of its last pass, or the step at which it joined.
        is_stuck, is_silent: Whether its assignment makes no progress, and whether one of its machines is silent.
        joined: Step in progress when it joined.
        is_on_trial: Whether the last replica on its device was stuck, and it has not delivered a pass yet.
        probation: Number of early checks that it has had, if a wrong result has come from its machine. Otherwise None.
        waiting: Further assignments, which it runs in this order after `items`.
        has_waited: Whether the current assignment came from `waiting`. It is then timed from the previous reply.
        swept: For each kind of item that it runs in sweeps, the number of rounds in its last sweep. Its next
            timeout allows for that many, because a shorter sweep transfers the same weights.
    """

    held: int
    items: tuple[Item, ...] = ()
    since: float = 0.0
    misses: int = 0
    draining: bool = False
    proven: bool = False
    width: int = 1
    timeout: float = 0.0
    pass_seconds: float = 0.0
    owner: str = ""
    round_trip: RoundTrip = THROUGH_RAY
    rounds: int = 1
    times: Mapping[Kind, tuple[float, ...]] = field(default_factory=dict)
    sent: int = 0
    worked: int = 0
    is_stuck: bool = False
    waiting: tuple[tuple[Item, ...], ...] = ()
    has_waited: bool = False
    swept: Mapping[int, int] = field(default_factory=dict)
    failed_kind: Kind | None = None
    stages: int = 1
    is_silent: bool = False
    joined: int = 0
    is_on_trial: bool = False
    probation: int | None = None

    @property
    def status(self) -> Status:
        """Return its status. Of several conditions the gravest counts, and the others again once that has passed."""
        if self.is_silent:
            return Status.SUSPECT
        if self.is_on_trial:
            return Status.ON_TRIAL
        if self.is_stuck:
            return Status.STUCK
        if self.draining:
            return Status.LEAVING
        return Status.FAILING if self.misses else Status.WORKING

    @property
    def processes(self) -> int:
        return self.width * self.stages

    @property
    def kind(self) -> Kind | None:
        """Return the kind of the items it runs, or None if it is idle."""
        return self.items[0].kind if self.items else None

    @property
    def assigned(self) -> tuple[Item, ...]:
        """Return all items to which it owes a reply."""
        return sum(self.waiting, self.items)

    def owes(self, kind: Kind) -> bool:
        """Return whether it has been assigned an item of this kind."""
        return self.kind is kind or any(items[0].kind is kind for items in self.waiting)

    def rounds_of(self, items: tuple[Item, ...]) -> int:
        """Return the number of rounds that it needs for a request."""
        return self.rounds_for(items[0].kind, len(items))

    def rounds_for(self, kind: Kind, count: int) -> int:
        """Return the number of rounds for this many items: 3 for 5 items at a width of 2.

        In the sweep of a pipeline, a round is one stage's work on an item. So 5 items take 6 rounds on 2 stages.
        """
        return math.ceil(count / self.width) + (self.stages - 1 if kind in self.swept else 0)

    def round_time(self, kind: Kind) -> float | None:
        """Return the median seconds of its recent rounds, or None if it has run none."""
        times = self.times.get(kind)
        return median_low(times) if times else None
