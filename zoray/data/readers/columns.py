"""What readers have in common: rows as cells by column, and how the names of columns are matched."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import Any

from zoray.data.readers.bad_rows import KEEPS_BAD_ROWS, BadRow, bad_row
from zoray.errors import DataError

Cells = dict[str, Any]
"""A row's cells by column."""

Warn = Callable[[str], None]
"""Receiver of warnings about a file that is read all the same."""

HEADER_ROWS = 20
"""Number of rows at the top of a table among which the header is looked for."""

_MOST_SURPLUS = 100
"""Number of columns that a row may add to its table. The last one takes all further cells."""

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


class Heading(str):
    """The name of a column, which no other column of its table has. `written` is its cell in the header."""

    written: str


def headings(header: Sequence[str]) -> list[str]:
    """Return a `Heading` for each cell of a header. Empty and repeated ones are named as pandas does."""
    names = [clean_name(cell) for cell in header]
    taken = set(names)
    seen = Counter[str]()
    unique: list[str] = []
    for index, (name, cell) in enumerate(zip(names, header, strict=True)):
        stem = name or f"Unnamed: {index}"
        is_first = name and not seen[name]
        own = stem
        while not is_first and own in taken:
            own = f"{stem}.{max(seen[stem], 1)}"
            seen[stem] += own in taken
        seen[name] += 1
        taken.add(own)
        heading = Heading(own)
        heading.written = cell.strip("\ufeff")
        unique.append(heading)
    return unique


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
    delimiter: str | None = None,
) -> Iterator[Cells]:
    """Yield the rows under a header, without blank ones (but for an `EmptyRow`) and repetitions of the header.

    Within `keeping_bad_rows`, each cell has a column of its own, also if that has no name or a repeated one.

    Args:
        rows: The cells of each row. A `BadRow` has them as its values.
        columns: Columns that will be read; all if empty.
        place: Function that returns the place of the row that was read last.
        delimiter: What separates the cells. None for a sheet, in which a surplus cell has shifted no other.

    Raises:
        DataError: A column is there twice, or a row has more cells than the header.
    """
    names = [clean_name(name) for name in header]
    keeps_all = KEEPS_BAD_ROWS.get()
    counts = Counter(names)
    if not keeps_all and (repeated := [name for name in columns or names if name and counts[name] > 1]):
        raise repeated_column(repeated[0], place())
    with_surplus = headings([*header, *[""] * _MOST_SURPLUS]) if keeps_all else names
    keys = with_surplus[: len(names)]

    def by_position(row: list[str]) -> Cells:
        last = len(with_surplus) - 1
        cells = [*row[:last], (delimiter or ",").join(row[last:])] if len(row) > last else row
        return dict(zip_longest(with_surplus[: max(len(names), len(cells))], cells))

    normalized = [normalized_name(name) for name in names if name]
    # Rows are compared with the header only if one cell looks like a name: most rows do not.
    first_named = next((index for index, name in enumerate(names) if name), 0)
    lowered = {mark + name.lower() for name in names for mark in ("", "\ufeff")}
    lowered |= {f'\ufeff"{name.lower()}"' for name in names}
    warned = False
    for row in rows:
        if isinstance(row, BadRow):
            yield BadRow(row.error, by_position(list(row.values())))
            continue
        first = row[first_named].strip() if len(row) > first_named else ""
        if not first and not any(map(str.strip, row)):
            if row == [""] and len(names) == 1:
                yield EmptyRow({keys[0]: ""})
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
            while len(row) > len(names) and not row[-1].strip():
                row.pop()
            if len(row) > len(names):
                is_shifted = delimiter or not keeps_all
                yield bad_row(_too_wide(row, names, place()), by_position(row)) if is_shifted else by_position(row)
                continue
        yield dict(zip_longest(keys, row))


def repeated_column(name: str, where: str) -> DataError:
    """Return the error for a column that is read, and whose name another column has too."""
    return DataError(f"Several columns are named {name!r}.", where=where, advice="Rename all but one.")


def _too_wide(row: list[str], names: list[str], where: str) -> DataError:
    return DataError(
        f"The row has {len(row)} cells, and the header has {len(names)}: {short(names, 80)}. "
        f"It ends in {short(row[len(names) :])}.",
        where=where,
        advice="Begin the file with the names of all columns, and put cells that contain the separator in double "
        "quotes.",
    )


def short(value: Any, length: int = 40) -> str:
    """Return the beginning of a value, for a message."""
    text = repr(value[: length + 1] if isinstance(value, str | list) else value)
    return text if len(text) <= length else text[: length - 3] + "..."
