"""What readers have in common: rows as cells by column, and how the names of columns are matched."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import Any

from zoray._core.data.readers.bad_rows import KEEPS_BAD_ROWS, BadRow, bad_row
from zoray.errors import DataError

Cells = dict[str, Any]
"""A row's cells by column."""

Warn = Callable[[str], None]
"""Receiver of warnings about a file that is read all the same."""

HEADER_ROWS = 20
"""Number of rows at the top of a table among which the header is looked for."""

REMOVE_FENCES = "Remove the lines with ``` around the data."

COMMON_COLUMNS = (
    "text",
    "label",
    "sentence",
    "prompt",
    "completion",
    "instruction",
    "output",
    "question",
    "answer",
    "chosen",
)
"""Names by which a header is recognized where no columns are asked for."""


class EmptyRow(Cells):
    """The row `""` of a table with one column. Unlike a blank line, somebody has written it."""


def find_column(names: Collection[str], wanted: str) -> str | None:
    """Return the name under which a file has a column.

    Letter case does not count, and `_` stands for spaces and hyphens. None if there is no such column, or if several
    differ only in letter case.
    """
    return wanted if wanted in names else _find_alike(tuple(names), wanted)


@lru_cache(maxsize=256)
def _find_alike(names: tuple[str, ...], wanted: str) -> str | None:
    same_case = next((name for name in names if re.sub(r"\W", "_", name) == wanted), None)
    alike = [name for name in names if normalized_name(name) == normalized_name(wanted)]
    return same_case or (alike[0] if len(alike) == 1 else None)


def normalized_name(name: str) -> str:
    """Return what all spellings of a column's name have in common."""
    return re.sub(r"\W", "_", unicodedata.normalize("NFC", clean_name(name))).casefold()


def clean_name(name: str) -> str:
    """Return the name of a column without spaces and byte-order marks around it."""
    return name.strip().strip("\ufeff\u200b").strip()


def is_header(row: Sequence[str], columns: Sequence[str]) -> bool:
    """Return whether a row names all the columns; without columns, whether it has a usual name."""
    names = {normalized_name(cell) for cell in row if len(cell) < 1000}
    if not columns and row[0].startswith("# "):
        return False
    if columns:
        return all(normalized_name(column) in names for column in columns)
    return not names.isdisjoint(COMMON_COLUMNS)


def find_header(rows: Sequence[Sequence[str]], columns: Sequence[str]) -> int | None:
    """Return the index of the header among the first rows of a table.

    One name alone may be a cell of the data, so then only titles and comments, which have fewer cells, may precede it.
    """
    widest = 0
    for index, row in enumerate(rows):
        width = sum(1 for cell in row if cell.strip())
        if is_header(row, columns) and (len(columns) > 1 or width > widest or widest == 1):
            return index
        widest = max(widest, 1 if row[0].startswith("#") else width)
    return None


def warn_of_title(title: str, path: str, warn: Warn) -> None:
    """Name what was above the header."""
    warn(f"{path}: what is above the header was skipped: {short(title.strip())}.")


def table_rows(
    header: Sequence[str],
    rows: Iterable[list[str] | BadRow],
    columns: Sequence[str],
    place: Callable[[], str],
    warn: Warn,
) -> Iterator[Cells]:
    """Yield the rows under a header, without blank ones (but for an `EmptyRow`) and repetitions of the header.

    Args:
        columns: Columns that will be read; all if empty.
        place: Function that returns the place of the row that was read last.

    Raises:
        DataError: A column is there twice, or a row has more cells than the header.
    """
    names = [clean_name(name) for name in header]
    read = names if KEEPS_BAD_ROWS.get() else columns or names
    if repeated := [name for name in read if name and names.count(name) > 1]:
        what = f"Several columns are named {repeated[0]!r}."
        raise DataError(what, where=place(), advice="Rename all but one.")
    normalized = [normalized_name(name) for name in names if name]
    # Rows are compared with the header only if one cell looks like a name: most rows do not.
    first_named = next((index for index, name in enumerate(names) if name), 0)
    lowered = {mark + name.lower() for name in names for mark in ("", "\ufeff")}
    lowered |= {f'\ufeff"{name.lower()}"' for name in names}
    warned = False
    for row in rows:
        if isinstance(row, BadRow):
            yield row
            continue
        first = row[first_named].strip() if len(row) > first_named else ""
        if not first and not any(map(str.strip, row)):
            if row == [""] and len(names) == 1:
                yield EmptyRow({names[0]: ""})
            continue
        if row == ["```"]:
            raise DataError("The table is in a code block of Markdown.", where=place(), advice=REMOVE_FENCES)
        if len(first) < 200 and first.lower() in lowered:
            cells = [normalized_name(clean_name(cell).strip('"')) for cell in row if cell.strip()]
            if cells == normalized:
                if not warned:
                    warn(f"{place()}: the header is repeated, as where files were joined. Such rows were skipped.")
                warned = True
                continue
            if sorted(cells) == sorted(normalized):
                what = f"This row is a second header, with the columns in another order: {short(row, 80)}."
                raise DataError(what, where=place(), advice="Put the joined files into one folder, each by itself.")
        if len(row) > len(names):
            if any(map(str.strip, row[len(names) :])):
                error = DataError(
                    f"The row has {len(row)} cells, and the header has {len(names)}: {short(names, 80)}. "
                    f"It ends in {short(row[len(names) :])}.",
                    where=place(),
                    advice="Begin the file with the names of all columns, and put cells that contain the separator "
                    "in double quotes.",
                )
                yield bad_row(error, zip(names, row, strict=False))
                continue
            del row[len(names) :]
        yield dict(zip_longest(names, row))


def short(value: Any, length: int = 40) -> str:
    """Return the beginning of a value, for a message."""
    text = repr(value[: length + 1] if isinstance(value, str | list) else value)
    return text if len(text) <= length else text[: length - 3] + "..."
