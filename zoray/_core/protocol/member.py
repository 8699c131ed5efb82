"""What the state machine knows of one replica: what it runs, how fast it is, and how long its round trip takes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from zoray._core.lookup.old_names import old_arguments, old_members
from zoray._core.protocol.messages import Item, Kind

FIRST_DEADLINE = 60.0
"""Seconds after which an item is late while the time of its kind is not known."""


MOST_SWEPT_ROUNDS = 32
"""Number of rounds beyond which a larger sweep saves little, and a lost replica would lose more work."""


class RoundTrip(NamedTuple):
    """How the way to a replica and back bears on its work. The defaults are those of a call through Ray.

    Attributes:
        is_short: Whether asking again costs next to nothing. The replica then gets one round of items at a time.
        margin: Seconds by which the replica must be sooner than others to get an item.
        head_start: Factor by which another replica must be sooner to repeat an item of this one.
        overdue: Expected further wait for a reply, as a multiple of the time that it is overdue.
        first_timeout: Seconds before which no replica's first item of a kind is late, once this one has joined.
        reads_ledger: Whether the replica is sent only the last commit, and finds those before it in the store.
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
"""A delay is noticed only at the next tick, and the replica may be gone unnoticed."""


@old_members(patience="timeout", site="owner")
@old_arguments(patience="timeout", site="owner")
@dataclass(frozen=True, slots=True)
class Member:
    """A live replica. In a *round*, each of its processes runs one item.

    Attributes:
        held: Last known step of its weights.
        items, since: What it runs, and since when. All items are of one step and one kind.
        misses: Number of assignments in a row without a result.
        draining: Whether it was asked to leave.
        proven: Whether its digest has agreed with another replica's since it joined.
        width: Number of items that it can run at the same time.
        timeout: Seconds before which its items are not late.
        pass_seconds: Duration of its last pass, or 0 before the first.
        rounds: Number of rounds that its items take.
        times: Recent seconds of a round, by kind.
        sent: Step up to which it has been sent the commits.
        worked: Step at which it has joined, or of its last result. Catching up does not count.
        silent_since: Time of its oldest assignment that has become overdue since its last reply, if one has.
        waiting: Further assignments, which it runs in this order after `items`. Only a delay leads to any.
        has_waited: Whether `items` were among those. Their time is then that between two replies.
        swept: The kinds of which it runs several rounds in one sweep over its weights, each with the most rounds that
            it has run so. Fewer rounds may take nearly as long.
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
    silent_since: float | None = None
    waiting: tuple[tuple[Item, ...], ...] = ()
    has_waited: bool = False
    swept: Mapping[int, int] = field(default_factory=dict)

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
        """Return the number of rounds that it takes for an assignment."""
        return math.ceil(len(items) / self.width)

    @property
    def asked_at(self) -> float:
        """Return the time from which the replica owes a reply."""
        return self.since if self.silent_since is None else self.silent_since

    def round_time(self, kind: Kind) -> float | None:
        """Return the second longest of its recent times, since a step must not rest on luck, or None if it has none."""
        times = self.times.get(kind)
        return sorted(times)[-2:][0] if times else None
