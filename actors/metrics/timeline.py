"""The table `events` of a run: when its replicas came and went, and when it was started, scaled and taken over."""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from actors.metrics.public import public_text
from zoray.ledger.store.lock import Term
from zoray.run.folder import RunFolder

_KEPT = 256
"""Number of marks, and of lanes that have ended, that a timeline keeps. A run of weeks may have thousands."""

_REASON_LENGTH = 200


class EventWriter:
    """Writes the table, from `begin` until its term is over.

    Args:
        totals: Function that returns further columns of each row.

    Attributes:
        step: Number of committed steps.
    """

    def __init__(self, folder: RunFolder, totals: Callable[[], dict[str, float]] = dict) -> None:
        self.step = 0
        self._totals = totals
        self._folder = folder
        self._term: Term | None = None

    def begin(self, term: Term, adopted: Collection[str]) -> None:
        """Record that a coordinator begins, with these replicas of the last one. It may wait for the store."""
        self._term = term
        with suppress(OSError):
            self._folder.forget("events", after=sys.maxsize)  # a row that a crash has cut short would spoil the next
        last = self._folder.last("steps") or {}
        self.step = last.get("step", -1) + 1
        if term.is_takeover or term.guest:
            self.add("takeover", adopted=list(adopted))
        else:
            self.add("start", last_commit=last.get("time", 0.0))

    def add(self, event: str, **details: object) -> None:
        """Add a row. A full disk loses it; the next commit then ends the run, and says why."""
        if self._term is not None and self._term.holds():
            with suppress(OSError):
                row = {"step": self.step, "time": round(time.time(), 3), "event": event}
                self._folder.append("events", row | details | self._totals())


@dataclass(slots=True)
class Lane:
    """The life of one replica, in the seconds of its `Timeline`.

    Attributes:
        end: "left" or "lost". It is empty while the replica lives, and if it has ended with its job.
    """

    name: str
    hosts: list[str]
    shards: int
    started: float
    joined: float | None = None
    ended: float | None = None
    end: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Mark:
    """A scaling, a takeover or a resume."""

    seconds: float
    step: int
    text: str


class Timeline:
    """The rows of the table as lanes and marks. Its clock begins at 0, and stands while the run has no job.

    Attributes:
        replicas: Number of replicas so far, also of those whose lanes are not kept.
    """

    def __init__(self) -> None:
        self.marks: deque[Mark] = deque(maxlen=_KEPT)
        self.replicas = 0
        self._living: dict[str, Lane] = {}
        self._ended: deque[Lane] = deque(maxlen=_KEPT)
        self._origin: float | None = None
        self._latest = 0.0

    @property
    def lanes(self) -> list[Lane]:
        """Return the lanes in the order of their starts."""
        return sorted([*self._ended, *self._living.values()], key=lambda lane: lane.started)

    def seconds_at(self, moment: float) -> float:
        """Return the clock at a Unix time. It never goes back, though the clocks of two coordinators may differ."""
        return 0.0 if self._origin is None else max(self._latest, round(moment - self._origin, 3))

    def add(self, row: Mapping[str, Any]) -> None:
        """Take in the next row."""
        is_first = self._origin is None
        if is_first or row["event"] == "start":
            self._origin = row["time"] - self.seconds_at(row.get("last_commit", 0.0))
        now = self._latest = self.seconds_at(row["time"])
        name = row.get("replica", "")
        match row["event"]:
            case "start" if row["step"] or not is_first:
                self.marks.append(Mark(now, row["step"], "resumed"))
                for other in list(self._living):
                    self._end(other)
            case "takeover":
                self.marks.append(Mark(now, row["step"], "takeover"))
                for other in self._living.keys() - set(row["adopted"]):
                    self._end(other, "left", "the new coordinator has not adopted it")
            case "scaled":
                self.marks.append(Mark(now, row["step"], f"scaled to {row['replicas']}"))
            case "started" | "joined":
                if name not in self._living:  # a coordinator may have died before it wrote the start
                    self.replicas += 1
                    self._living[name] = Lane(name, list(dict.fromkeys(row["hosts"])), len(row["hosts"]), now)
                if row["event"] == "joined" and self._living[name].joined is None:
                    self._living[name].joined = now
            case "left" | "lost" if name in self._living:
                self._end(name, row["event"], row["reason"])

    def _end(self, name: str, end: str = "", reason: str = "") -> None:
        lane = self._living.pop(name)
        lane.ended = self._latest
        lane.end = end
        lane.reason = public_text(reason)[:_REASON_LENGTH].encode(errors="backslashreplace").decode()
        self._ended.append(lane)
