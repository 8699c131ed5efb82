"""Rows and labels under `data_rules: 2`. Functions take the parameters of those that they stand in for.

Only the first rows tell the form, and only a column's name tells labels. Each cell is one class, `['a']` too. `NaN` is
a number, and empty rows of JSON and Parquet count. Epochs of documents are estimated from characters.
"""

from __future__ import annotations

from collections.abc import Iterator

from zoray._core.data.readers.columns import Cells, EmptyRow, Warn
from zoray._core.data.readers.streams import suffix
from zoray._core.data.source import READERS


def numbered_rows(
    path: str, wanted: list[str], warn: Warn, rules: int, keep_empty: bool
) -> Iterator[tuple[int, Cells]]:
    """Return the rows as the file's reader gives them."""
    rows = READERS[suffix(path)](path, wanted, warn)
    return enumerate((row for row in rows if type(row) is not EmptyRow), start=1)


def unchecked(*_: object) -> None:
    """Look for nothing: neither for labels in other columns, nor for several in a cell, nor for the count of tokens."""


def as_it_is(cell: object, rules: int) -> object:
    """Return the cell with the type that its file gave it."""
    return cell
