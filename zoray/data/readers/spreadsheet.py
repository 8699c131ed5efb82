"""Excel workbooks. Cells are read as text, as they would be from a CSV file of the sheet."""

from __future__ import annotations

import datetime
import re
import warnings
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import lru_cache
from itertools import islice
from typing import IO, Any

from zoray.data.readers.bad_rows import KEEPS_BAD_ROWS
from zoray.data.readers.columns import HEADER_ROWS, Cells, Warn, find_header, table_rows, warn_of_title
from zoray.data.readers.folders import split_of
from zoray.data.readers.limits import MAX_ROW, check_expansion, row_too_long
from zoray.errors import DataError, shorten
from zoray.system import files as stores

_FORMAT_PART = re.compile(r'"([^"]*)"|\\(.)|\[\$-\w+\]|(.)')
"""A part of a number format: a quoted text, an escaped character, a locale, or a code."""


def read_workbook(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield the rows of all visible sheets that have the columns.

    Raises:
        DataError: The names of those sheets say that they are of different splits.
    """
    with open_sheets(path) as sheets:
        chosen = [sheet for sheet in sheets if find_header(sheet.top, columns) is not None] or sheets[:1]
        names = shorten([repr(sheet.name) for sheet in chosen])
        if len({split_of(sheet.name) or "train" for sheet in chosen}) > 1:
            what = f"Several sheets have the columns, and their names suggest held-out rows in some: {names}."
            advice = "Save each split as its own file, for task.train and task.eval. To read all, rename the sheets."
            raise DataError(what, where=path, advice=advice)
        if others := [repr(sheet.name) for sheet in sheets if sheet not in chosen]:
            read = f"sheets {names} were" if len(chosen) > 1 else f"sheet {names} was"
            warn(f"{path}: only the {read} read; left out: {shorten(others)}.")
        elif len(chosen) > 1:
            warn(f"{path}: all {len(chosen)} sheets were read: {names}.")
        for sheet in chosen:
            index = find_header(sheet.top, columns) or 0
            if index:
                warn_of_title(" ".join(sheet.top[0]), path, warn)
            rows = islice(sheet.rows(), index, None)
            header = next(rows)
            while KEEPS_BAD_ROWS.get() and not header[-1]:  # a sheet also stores empty cells that have a style
                header.pop()
            yield from table_rows(header, rows, columns, sheet.place, warn)


@contextmanager
def open_sheets(path: str) -> Iterator[list[_Sheet]]:
    """Yield the visible sheets that are not empty."""
    import openpyxl  # slow to import, and rarely needed

    with stores.open_file(path) as file:
        _check_archive(file, path)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of styles and extensions
            book = openpyxl.load_workbook(file, read_only=True, data_only=True)
        with closing(book):
            sheets = [_Sheet(sheet, path) for sheet in book.worksheets if sheet.sheet_state == "visible"]
            yield [sheet for sheet in sheets if sheet.top]


def _check_archive(file: IO[bytes], path: str) -> None:
    try:
        with zipfile.ZipFile(file) as archive:
            # `zipfile` reads no more of a part than its stated size.
            for part in archive.infolist():
                check_expansion(part.compress_size, part.file_size, path)
    except zipfile.BadZipFile as error:
        advice = "Save it as .xlsx without a password, or as 'CSV UTF-8'."
        raise DataError("This is no Excel workbook, or an encrypted one.", where=path, advice=advice) from error


class _Sheet:
    """A worksheet. `top` has its first rows that are not blank."""

    def __init__(self, sheet: Any, path: str) -> None:
        sheet.reset_dimensions()  # some programs state a wrong size, and rows beyond it would be lost
        self.name: str = sheet.title
        self._sheet = sheet
        self._path = path
        self._number = 0
        self.top = list(islice(self.rows(), HEADER_ROWS))

    def rows(self) -> Iterator[list[str]]:
        """Yield the rows that are not blank, padded to the widest so far: a file leaves out trailing empty cells."""
        width = 0
        for number, cells in enumerate(self._sheet.iter_rows(), start=1):
            self._number = number
            row = [_text(cell) for cell in cells]
            if sum(map(len, row)) > MAX_ROW:
                raise row_too_long(self.place())
            if any(map(str.strip, row)):
                width = max(width, len(row))
                yield row + [""] * (width - len(row))

    def place(self) -> str:
        return f"{self._path}, sheet {self.name!r}, row {self._number}"


def _text(cell: Any) -> str:
    value = cell.value
    if type(value) in (int, float) and value % 1 == 0 and (parts := _around_digits(cell.number_format)):
        return _padded(int(value), parts)
    if isinstance(value, str):
        from openpyxl.utils.escape import unescape

        return unescape(value)  # a carriage return is stored as _x000D_
    if isinstance(value, float):
        return f"{value:.15g}"  # the digits that Excel shows
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    return "" if value is None else str(value)


@lru_cache(maxsize=256)
def _around_digits(number_format: str) -> tuple[str, ...]:
    """Return the texts around the digits of a format that pads with zeros, as `00000-0000` does; of another, none."""
    parts = [""]
    for quoted, escaped, code in _FORMAT_PART.findall(number_format.partition(";")[0]):
        if code == "0":
            parts.append("")
        elif code in "-+() ":  # also if there is none
            parts[-1] += quoted + escaped + code
        elif code != "#" or len(parts) > 1:
            return ()
    return tuple(parts) if len(parts) > 2 else ()


def _padded(number: int, parts: tuple[str, ...]) -> str:
    digits = str(abs(number)).zfill(len(parts) - 1)
    first = len(digits) - len(parts) + 2  # the first place takes the digits that have none
    places = [digits[:first], *digits[first:], ""]
    return "-" * (number < 0) + "".join(part + place for part, place in zip(parts, places, strict=True))
