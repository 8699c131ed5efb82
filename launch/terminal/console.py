"""How commands print: plain text, sizes and durations."""

from __future__ import annotations

import logging
from datetime import timedelta

from rich.console import Console

from zoray.upload_names import with_submitted_names


def plain_console(*, stderr: bool = False) -> Console:
    """Return a console that prints text as it is: no colors for numbers, no line breaks of its own."""
    console = Console(stderr=stderr, highlight=False, soft_wrap=True, markup=False, emoji=False)
    if not console.is_terminal:
        console.width = 200  # tables in a file or a pipe are not cut
    return console


def size(count: float) -> str:
    """Format a number of bytes, as in 1.5 MiB."""
    from pydantic import ByteSize  # slow, and every command imports this module

    return ByteSize(round(count)).human_readable(separator=" ")


def clock(seconds: float) -> str:
    """Format a duration as hours, minutes and seconds."""
    return str(timedelta(seconds=round(seconds)))


def print_warnings_once() -> None:
    """Print each warning about the run file only once: a command may read that file several times.

    All warnings name uploaded files as the run file does.
    """
    printed: set[str] = set()

    def is_new(record: logging.LogRecord) -> bool:
        text = record.msg = with_submitted_names(record.getMessage())
        record.args = None
        if not record.name.startswith("zoray.run_file"):
            return True
        was_printed = text in printed
        printed.add(text)
        return not was_printed

    if logging.lastResort is not None:
        logging.lastResort.filters = [is_new]


def hide_default_of(key: str) -> None:
    """Leave out the notice of a key's default, in a command that replaces that value."""
    if logging.lastResort is not None:
        logging.lastResort.addFilter(lambda record: not record.getMessage().startswith(f"{key} is not given"))
