"""A run's record: the status that the terminal shows, with the history that its page and its picture add."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from actors.metrics.status import RunStatus
from actors.metrics.timeline import Timeline
from zoray.ledger.evaluation import comparable_rows
from zoray.ledger.store.base import LOG
from zoray.run.folder import RunFolder, Table, read_row, table_name

Row = dict[str, Any]

PAGE_ROWS = 500
"""Number of rows of a table that a page draws, at most."""

SHOWN_WARNINGS = 20


@dataclass(frozen=True, slots=True)
class RunRecord:
    """What is known of a run, in progress or stored.

    Attributes:
        steps, stride: Every `stride`-th row of the table of steps, and its last.
        evaluations: Rows that can be compared with the last one.
        seconds: The end of the timeline.
        warnings: The latest in the log, each once.
        samples: The latest row of the steps that has completions.
    """

    status: RunStatus
    steps: list[Row]
    stride: int
    evaluations: list[Row]
    timeline: Timeline
    seconds: float
    warnings: list[str]
    samples: Row


class RecordReader:
    """Reads a run's tables and log. Each call reads only the lines that are new. It is not thread-safe.

    Args:
        limit: Number of rows of a table at and above which they are thinned out.
    """

    def __init__(self, folder: RunFolder, limit: int = PAGE_ROWS) -> None:
        self.folder = folder
        self._steps = _Follower(folder, table_name("steps"), lambda: _Rows("steps", limit), _Rows.add)
        self._evaluations = _Follower(folder, table_name("evaluations"), lambda: _Rows("evaluations", limit), _Rows.add)
        self._timeline = _Follower(folder, table_name("events"), Timeline, _add_event)
        self._warnings = _Follower(folder, LOG, lambda: deque[str](maxlen=SHOWN_WARNINGS), _add_warning)

    def read(self, status: RunStatus) -> RunRecord:
        """Return the record that goes with a status. It is valid until the next call."""
        table = self._steps.read()
        steps = table.rows()
        timeline = self._timeline.read()
        last_commit = steps[-1].get("time", 0.0) if steps else 0.0
        return RunRecord(
            status=status,
            steps=steps,
            stride=table.stride,
            evaluations=comparable_rows(self._evaluations.read().rows()),
            timeline=timeline,
            seconds=timeline.seconds_at(time.time() if status.text is None else last_commit),
            warnings=list(dict.fromkeys(self._warnings.read())),
            samples=_parse("steps", table.with_samples),
        )


class _Follower[T]:
    """Folds the whole lines of a growing text into a value, and starts anew if the text was cut back."""

    def __init__(self, folder: RunFolder, name: str, new: Callable[[], T], add: Callable[[T, bytes], None]) -> None:
        self._store = folder.store
        self._name = name
        self._new = new
        self._add = add
        self._restart()

    def _restart(self) -> None:
        self._value = self._new()
        self._position = 0
        self._last = b""

    def read(self) -> T:
        lines = self._store.lines(self._name, self._position - len(self._last))
        if self._last and next(lines, b"") != self._last:
            self._restart()
            return self.read()
        for line in lines:
            if not line.endswith(b"\n"):
                break
            self._add(self._value, line)
            self._position += len(line)
            self._last = line
        return self._value


class _Rows:
    """Evenly spread rows of a table, and its last. Only those are parsed, and each once."""

    def __init__(self, table: Table, limit: int) -> None:
        self._table: Table = table
        self.stride = 1
        self.with_samples = b""
        self._limit = limit
        self._count = 0
        self._kept: list[bytes | Row] = []
        self._last = b""

    def add(self, line: bytes) -> None:
        if self._count % self.stride == 0:
            self._kept.append(line)
            if len(self._kept) > self._limit:
                del self._kept[1::2]
                self.stride *= 2
        if line.endswith(b'"}\n'):  # completions are a step's only text, and its last columns
            self.with_samples = line
        self._count += 1
        self._last = line

    def rows(self) -> list[Row]:
        parsed = [_parse(self._table, row) if isinstance(row, bytes) else row for row in self._kept]
        self._kept = list(parsed)
        by_step = {row["step"]: row for row in (*parsed, _parse(self._table, self._last)) if row}
        return [by_step[step] for step in sorted(by_step)]


def _parse(table: Table, line: bytes) -> Row:
    with suppress(ValueError):  # a crash has cut the line short
        if "step" in (row := read_row(table, line)):
            return row
    return {}


def _add_event(timeline: Timeline, line: bytes) -> None:
    if row := _parse("events", line):
        timeline.add(row)


def _add_warning(warnings: deque[str], line: bytes) -> None:
    match line.split(maxsplit=3):
        case [_, _, b"WARNING", text]:
            warnings.append(text.decode(errors="replace").rstrip())
