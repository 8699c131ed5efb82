"""Shows a transfer on standard error: a bar on a terminal, and a line now and then elsewhere."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn

from launch.terminal.console import plain_console, size

_LINE_INTERVAL = 10.0
_QUIET_BYTES = 1 << 20
"""A transfer of less gets no line."""


@contextmanager
def transfer_progress(verb: str, total: int) -> Iterator[Callable[[int], None]]:
    """Yield a function that takes the number of bytes that have passed since its last call."""
    console = plain_console(stderr=True)
    columns = (verb, BarColumn(), DownloadColumn(binary_units=True), TimeRemainingColumn())
    due = 0.0

    def advance(count: int) -> None:
        nonlocal due
        bar.advance(task, count)
        if bar.disable and total >= _QUIET_BYTES and (time.monotonic() >= due or bar.finished):
            console.print(f"{verb}: {size(bar.tasks[0].completed)} of {size(total)}")
            due = time.monotonic() + _LINE_INTERVAL

    bar = Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
    task = bar.add_task(verb, total=total)
    with bar.live if console.is_terminal else nullcontext():
        yield advance
