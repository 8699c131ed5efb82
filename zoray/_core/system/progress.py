"""Lines of progress in the long phases of a start. Each one renews the timeouts of the replica that loads."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

progress = logging.getLogger("zoray.progress")
"""Logger that gets a line every few seconds. Lines may have exact counts of the data."""
progress.setLevel(logging.INFO)

_PROGRESS_SECONDS = 5.0
_LONGEST_LINE = 300

_T = TypeVar("_T")


class Ticker:
    """Logs a line if the last one is a few seconds old, so small data get none."""

    def __init__(self) -> None:
        self._last = time.monotonic()

    def say(self, line: str, *arguments: object) -> None:
        """Log a line that `str.format` fills in, if one is due."""
        if time.monotonic() - self._last >= _PROGRESS_SECONDS:
            progress.info("%s", line.format(*arguments))
            self._last = time.monotonic()


def with_progress(items: Iterable[_T], doing: str, unit: str = "rows") -> Iterator[_T]:
    """Yield the items, and say now and then how many have passed."""
    ticker = Ticker()
    for number, item in enumerate(items, start=1):
        yield item
        ticker.say("{}: {:,} {} so far", doing, number, unit)


@contextmanager
def printing_progress(is_hidden: bool) -> Iterator[None]:
    """Print the block's lines to standard error, in a command that reads data. Those of hidden data are not printed."""
    handler = logging.NullHandler() if is_hidden else logging.StreamHandler()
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
    line = note.partition(b" ")[2][:_LONGEST_LINE].decode(errors="replace")
    if line := "".join(filter(str.isprintable, line)):
        progress.info("%s", line)


class _Notes(logging.Handler):
    def __init__(self, write: Callable[[bytes], object]) -> None:
        super().__init__()
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        self._write(f"{time.time_ns()} {record.getMessage()}".encode(errors="replace"))
