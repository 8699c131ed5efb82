"""One reducer: it fetches its blocks of each pass once, keeps them, and runs the coordinator's jobs on them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from zoray.step.codecs.columns import Columns
from zoray.step.codecs.jobs import Job
from zoray.step.codecs.running_sum import RunningSum
from zoray.step.codecs.slices import Cut, covering, joined
from zoray.step.records import EncodedGradient, Held

Fetch = Callable[[Mapping[int, tuple[object, range]], float], Mapping[int, Sequence[object]]]
"""Gets a place and the numbers of some slices for each key, and seconds. Returns the slices that came in that time."""


class SumOrder(NamedTuple):
    """A job for all reducers. The coordinator gives each message a key.

    Attributes:
        keys: The job's messages.
        new: Those that a reducer may lack. Only the coordinator's own reducer, which has all blocks, gets whole ones.
        kept: Further messages that later jobs will need.
        seconds: Time after which a message that has not arrived counts as lost.
    """

    job: Job[Any]
    bits: int
    keys: tuple[int, ...]
    new: Mapping[int, Held | EncodedGradient]
    kept: frozenset[int]
    seconds: float


class Unusable(NamedTuple):
    """The reply in place of a job's value: the keys of the messages that have not arrived, and of malformed ones."""

    lost: list[int]
    malformed: list[int]


class Reducer:
    """Runs orders, one at a time. What it keeps saves work, and changes no value."""

    def __init__(self, fetch: Fetch) -> None:
        self._fetch = fetch
        self._blocks = range(0)
        self._running: RunningSum | None = None
        self._messages: dict[int, EncodedGradient] = {}

    def run(self, order: SumOrder, blocks: range) -> object:
        """Return the job's value for these blocks, or `Unusable`."""
        if self._running is None or blocks != self._blocks:
            self._blocks = blocks
            self._running = RunningSum(Columns(order.bits, len(blocks)))
            self._messages = {}
        needed = order.kept.union(order.keys)
        self._messages = {key: message for key, message in self._messages.items() if key in needed}
        malformed = self._take(order)
        lost = [key for key in order.keys if key not in self._messages and key not in malformed]
        if lost or malformed:
            return Unusable(lost, malformed)
        return order.job.run(self._running, [self._messages[key] for key in order.keys])

    def forget(self) -> None:
        """Free the messages."""
        self._messages = {}

    def _take(self, order: SumOrder) -> list[int]:
        """Keep the blocks of the new messages that arrive. Return the keys of the malformed ones."""
        held = {}
        for key, message in order.new.items():
            if isinstance(message, EncodedGradient):
                self._messages[key] = message
            elif key not in self._messages:
                held[key] = message
        wanted = {key: (place, covering(borders, self._blocks)) for key, (borders, place) in held.items()}
        fetched = dict(self._fetch(wanted, order.seconds)) if wanted else {}
        malformed = []
        for key in list(fetched):
            own = joined(Cut(order.bits, held[key].borders), fetched.pop(key), self._blocks)
            if own is None:
                malformed.append(key)
            else:
                self._messages[key] = own
        return malformed
