"""Lets a reader go on after a row that it cannot parse. Training refuses such a file, and a prediction only the row."""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar, copy_context
from typing import Any

from zoray.errors import DataError

KEEPS_BAD_ROWS = ContextVar("keeps_bad_rows", default=False)
"""Whether the rows are read to be written again, so that no row and no cell may be lost."""

UNPARSED = "unparsed"
"""Column with the text of a line of JSON that is no row."""


class BadRow(dict[str, Any]):
    """The cells that could be read of a row, and what is wrong with it."""

    def __init__(self, error: DataError, cells: Any = ()) -> None:
        super().__init__(cells)
        self.error = error

    def __reduce__(self) -> tuple[Any, ...]:
        return BadRow, (self.error, dict(self))


def bad_row(error: DataError, cells: Any = ()) -> BadRow:
    """Return what a reader yields in place of an error, within `keeping_bad_rows`. Otherwise raise the error."""
    if not KEEPS_BAD_ROWS.get():
        raise error
    return BadRow(error, cells)


def keeping_bad_rows[T](rows: Iterator[T]) -> Iterator[T]:
    """Yield the items of a generator that reads rows, among which there may then be a `BadRow`."""
    context = copy_context()
    context.run(KEEPS_BAD_ROWS.set, True)
    return iter(lambda: context.run(next, rows), None)
