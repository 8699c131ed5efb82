"""Lines of progress in the long phases of a start. Each one is also a sign of the `pulse`."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from zoray.system import pulse

progress = logging.getLogger("zoray.progress")
"""Logger that gets a line every few seconds. Lines may have exact counts of the data."""
progress.setLevel(logging.INFO)

LINE_SECONDS = 30.0
"""Seconds between two lines about one phase, in a log or in any other output that is no terminal."""

_PROGRESS_SECONDS = 2.0
_LONGEST_LINE = 300


class Ticker:
    """Logs a line if the last one is a few seconds old, so small data get none."""

    def __init__(self) -> None:
        self._last = time.monotonic()

    @property
    def is_due(self) -> bool:
        return time.monotonic() - self._last >= _PROGRESS_SECONDS

    def say(self, line: str, *arguments: object) -> None:
        """Log a line that `str.format` fills in, if one is due."""
        pulse.advance()
        if self.is_due:
            progress.info("%s", line.format(*arguments))
            self._last = time.monotonic()


def share_line(doing: str, share: float) -> str:
    """Return a line such as "evaluating: 40%". It stops at 99%, since the phase has not ended."""
    return f"{doing}: {min(share, 0.99):.0%}"


def share_in(line: str, doing: str) -> float:
    """Return the share in a `share_line` of this phase, or 0 for any other line."""
    percent = line.removeprefix(f"{doing}: ").removesuffix("%")
    return int(percent) / 100 if percent.isdecimal() and len(percent) <= 2 else 0.0


def phase_of(line: str) -> str:
    """Return a line of progress without its figures."""
    return line.partition(": ")[0]


class Throttle:
    """Lets the first line of each phase pass, and then one in `LINE_SECONDS`."""

    def __init__(self) -> None:
        self._last: dict[str, float] = {}

    def is_due(self, line: str) -> bool:
        """Return whether to show a line. If so, it counts as shown."""
        now = time.monotonic()
        self._last = {phase: at for phase, at in self._last.items() if now - at < LINE_SECONDS}
        if phase_of(line) in self._last:
            return False
        self._last[phase_of(line)] = now
        return True


class ForwardMeter:
    """Says how far a phase is, by the forwards that have run of those that `expect_forwards` has announced."""

    def __init__(self, doing: str) -> None:
        self._doing = doing
        self._ticker = Ticker()
        self._share = 0.0
        self._until = 0.0
        self._per_forward = 0.0

    def expect(self, forwards: float, until: float) -> None:
        self._until = max(until, self._share)
        self._per_forward = (self._until - self._share) / max(forwards, 1)

    def advance(self, forwards: float) -> None:
        """Count a part of a forward. Code that has announced none, such as a user's, gets lines without a share."""
        self._share = min(self._share + forwards * self._per_forward, self._until)
        self._ticker.say("{}", share_line(self._doing, self._share) if self._until else self._doing)


_meter = ContextVar[ForwardMeter | None]("meter", default=None)


@contextmanager
def metering_forwards(doing: str) -> Iterator[ForwardMeter]:
    """Yield the meter to which `expect_forwards` reports during the block."""
    meter = ForwardMeter(doing)
    token = _meter.set(meter)
    try:
        yield meter
    finally:
        _meter.reset(token)


def expect_forwards(forwards: float, until: float = 1.0) -> None:
    """Announce that the next forwards of this process bring the present phase to the share `until`."""
    if meter := _meter.get():
        meter.expect(forwards, until)


def count_line(doing: str, counted: str, share: float | None) -> str:
    """Return a line such as "counting a.csv: 40%, 5,000 rows so far", or one without a share if that is unknown."""
    return f"{doing}: {counted} so far" if share is None else f"{share_line(doing, share)}, {counted} so far"


def with_progress[T](
    items: Iterable[T], doing: str, unit: str = "rows", share: Callable[[int], float | None] = lambda _: None
) -> Iterator[T]:
    """Yield the items, and say now and then how many have passed.

    Args:
        share: Function from that number to the share of all items, if it is known.
    """
    ticker = Ticker()
    for number, item in enumerate(items, start=1):
        yield item
        if ticker.is_due:
            ticker.say("{}", count_line(doing, f"{number:,} {unit}", share(number)))


@contextmanager
def printing_progress(is_hidden: bool) -> Iterator[None]:
    """Print the block's lines to standard error, in a command that reads data. Those of hidden data are not printed."""
    handler = logging.NullHandler() if is_hidden else logging.StreamHandler()
    if not sys.stderr.isatty():
        throttle = Throttle()
        handler.addFilter(lambda record: throttle.is_due(record.getMessage()))
    progress.addHandler(handler)
    try:
        yield
    finally:
        progress.removeHandler(handler)


@contextmanager
def noting_progress(write: Callable[[bytes], object]) -> Iterator[None]:
    """Write each line of the block as a note, for the processes that wait for this one. No two notes are equal."""
    handler = _Notes(write)
    progress.addHandler(handler)
    try:
        yield
    finally:
        progress.removeHandler(handler)


def repeat_note(note: bytes) -> None:
    """Log the line of another process's note, which may be a stranger's."""
    pulse.advance()
    line = note.partition(b" ")[2][:_LONGEST_LINE].decode(errors="replace")
    if line := "".join(filter(str.isprintable, line)):
        progress.info("%s", line)


class _Notes(logging.Handler):
    def __init__(self, write: Callable[[bytes], object]) -> None:
        super().__init__()
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        self._write(f"{time.time_ns()} {record.getMessage()}".encode(errors="replace"))
