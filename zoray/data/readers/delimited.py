"""CSV and TSV, as spreadsheets and people write them, and `.txt`: one document in the column `text`, or a table."""

from __future__ import annotations

import csv
import io
import re
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, NamedTuple, Self

from zoray.data.oddities import Doubt
from zoray.data.readers.bad_rows import KEEPS_BAD_ROWS, BadRow, bad_row
from zoray.data.readers.columns import (
    HEADER_ROWS,
    Cells,
    Warn,
    find_header,
    is_header,
    short,
    table_rows,
    warn_of_title,
)
from zoray.data.readers.limits import MAX_ROW, row_too_long
from zoray.data.readers.streams import open_text, suffix
from zoray.errors import DataError

DELIMITERS = ",;\t|"
_LONGEST_HEADER = 1 << 20
SEPARATOR_LINE = re.compile(r'"?sep=(.)"?[,;\t]*\r?\n?', re.IGNORECASE)
"""Excel's way to name the delimiter."""

_QUOTED = re.compile(r'"(?:[^"]|"")*+"')
_QUOTING_ADVICE = 'Put a cell that has quotation marks in quotation marks, and double its own: """Jaws"" is fine".'

CONTINUED = "<continued>"
"""A cell that is True in all pieces of a long document but the last."""

PIECE = 1_000_000
"""Maximum number of characters in a piece of a document."""

_BOUNDARIES = (re.compile(r".*\S\n(?=\S)", re.DOTALL), re.compile(r".*\S(?=\s)", re.DOTALL))
"""Where a piece ends, so that no token is split: after its last line, or else after its last word."""


class _Layout(NamedTuple):
    """`skipped` is the number of lines above the header; `spaced`, whether a space follows each delimiter."""

    delimiter: str
    skipped: int
    spaced: bool


def read_delimited(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield the rows of a file whose header has the names of the columns."""
    csv.field_size_limit(1 << 30)  # `_Lines` limits whole rows
    layout = _find_layout(path, columns, warn)
    by_line = layout.delimiter == "\t" and _has_a_row_per_line(path, layout.skipped)
    with open_text(path, newline="") as text:
        lines = _Lines(text, path)
        quoting: Any = csv.QUOTE_NONE if by_line else csv.QUOTE_MINIMAL
        for _ in islice(lines, layout.skipped):
            lines.end_row()
        reader = csv.reader(
            lines, delimiter=layout.delimiter, quoting=quoting, skipinitialspace=layout.spaced, strict=True
        )
        records = _records(reader, lines, layout, warn)
        if by_line:
            records = (row if isinstance(row, BadRow) else list(map(_unquoted, row)) for row in records)
        header = next(records, [])
        if isinstance(header, BadRow):
            raise header.error
        if len(header) == 1 and KEEPS_BAD_ROWS.get():
            records = _whole_lines(records, lines, warn)
        yield from table_rows(header, records, columns, lines.place, warn, layout.delimiter)


class _Lines:
    """The lines of a file, which refuse a row that is too long.

    Attributes:
        count: Number of lines that were read.
        done: Number of lines that belong to earlier rows.
        length: Number of characters in the current row.
        of_row: Lines of the current row.
    """

    def __init__(self, text: io.TextIOWrapper, path: str) -> None:
        self._text = text
        self._path = path
        self._again = deque[str]()
        self.count = self.done = self.length = 0
        self.of_row: list[str] = []

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> str:
        line = self._again.popleft() if self._again else self._text.readline(MAX_ROW + 1)
        if not line:
            raise StopIteration
        self.of_row.append(line)
        self.count += 1
        self.length += len(line)
        if self.length > MAX_ROW:
            error = row_too_long(self.place())
            if len(self.of_row) > 1:
                error.advice = f"A quotation mark may not be closed. {_QUOTING_ADVICE}"
            raise error
        return line

    def end_row(self) -> None:
        self.done = self.count
        self.length = 0
        self.of_row.clear()

    def shorten_row(self) -> None:
        """Take back all lines of the current row but the first, so that they are read again."""
        self._again.extendleft(reversed(self.of_row[1:]))
        del self.of_row[1:]
        self.count = self.done + 1

    def text(self) -> str:
        """Return the current row as the file has it."""
        return "".join(self.of_row).rstrip("\r\n")

    def place(self) -> str:
        first = self.done + 1
        return f"{self._path}, " + (f"lines {first} to {self.count}" if self.count > first else f"line {first}")


def _records(reader: Iterator[list[str]], lines: _Lines, layout: _Layout, warn: Warn) -> Iterator[list[str] | BadRow]:
    """Yield the cells of each row. Warns of the first one that seems to be several rows between two stray quotes."""
    # In prose, a space follows a comma.
    separator = re.compile(re.escape(layout.delimiter) + ("" if layout.spaced else "(?! )"))
    warned = False
    for row in _parsed(reader, lines, layout.delimiter):
        if lines.count > lines.done + 1 and len(row) > 1 and not warned:
            parts = list(filter(str.strip, layout.delimiter.join(row).splitlines()))
            if len(parts) > 1 and all(len(separator.findall(part)) >= len(row) - 1 for part in parts):
                warned = True
                why = "because a cell runs from one quotation mark to the next"
                what = f"{lines.place()} look like rows, but were read as one, {why}. {_QUOTING_ADVICE}"
                warn(Doubt.of("quoted_rows", what))
        yield row
        lines.end_row()


def _whole_lines(records: Iterator[list[str] | BadRow], lines: _Lines, warn: Warn) -> Iterator[list[str] | BadRow]:
    """Yield the rows of a table with one column. A line that is not one cell by CSV's rules is that cell as a whole."""
    warned = False
    for row in records:
        if isinstance(row, BadRow) or len(row) > 1:
            if not warned:
                cause = "a stray quotation mark" if isinstance(row, BadRow) else "a separator"
                warn(f"{lines.place()} has {cause}. The header names one column, so such a line is read as one text.")
            warned = True
            row = [lines.text()]
        yield row


def _parsed(reader: Iterator[list[str]], lines: _Lines, delimiter: str) -> Iterator[list[str] | BadRow]:
    """Yield the reader's rows. A stray quotation mark spoils only the line in which it stands."""
    while True:
        try:
            yield from reader
            return
        except csv.Error as error:
            how = "is never closed" if "end of data" in str(error) else "is closed before the end of the cell"
            what = f"A quotation mark at the start of a cell {how}: {short(lines.of_row[0].strip(), 60)}."
            row = bad_row(DataError(what, where=lines.place(), advice=_QUOTING_ADVICE))
        except DataError as error:
            if len(lines.of_row) == 1:
                raise
            row = bad_row(error)
        lines.shorten_row()
        row.error.where = lines.place()
        yield BadRow(row.error, enumerate(lines.text().split(delimiter)))


def _find_layout(path: str, columns: Sequence[str], warn: Warn) -> _Layout:
    """Find the line that names the columns, and its delimiter. Without one, the first line is the header."""
    with open_text(path, newline="") as text:
        lines = enumerate(lines_near_header(text))
        top = list(islice(((number, line) for number, line in lines if line.strip()), HEADER_ROWS))
    delimiters = DELIMITERS
    declaration = SEPARATOR_LINE.fullmatch(top[0][1]) if top else None
    if declaration:
        delimiters = declaration[1]
        del top[0]
    top = [(number, line) for number, line in top if line.strip().strip(delimiters)]
    if not top:
        return _Layout(",", 0, False)
    # A header of one column has no delimiter to go by.
    default = "\t" if suffix(path) != ".csv" and len(delimiters) > 1 else delimiters[0]
    candidates = []
    for delimiter in delimiters:
        rows = [next(csv.reader([line], delimiter=delimiter, skipinitialspace=True)) for _, line in top]
        index = find_header(rows, columns)
        if index is not None:
            # The earliest header wins, then the widest, then that with the default delimiter.
            rank = (index, -len(rows[index]), delimiter != default)
            candidates.append((rank, index, delimiter))
    _, first_line = top[0]
    index = 0
    if candidates:
        _, index, delimiter = min(candidates, key=itemgetter(0))
    elif default == "\t" and default in first_line:
        delimiter = default
    else:
        delimiter = max(default + delimiters, key=first_line.count)
    if index:
        warn_of_title(first_line, path, warn)
    number, header = top[index]
    return _Layout(delimiter, number, f"{delimiter} " in header)


def lines_near_header(text: io.TextIOWrapper) -> Iterator[str]:
    """Yield lines up to the beginning of the first very long one. That is data, so no header follows it."""
    while line := text.readline(_LONGEST_HEADER):
        yield line
        if len(line) == _LONGEST_HEADER:
            return


def _has_a_row_per_line(path: str, skipped: int) -> bool:
    """Return whether all lines have the same number of tabs, and at least one.

    Such files often have unpaired quotation marks in their texts, which CSV's rules would read as one long cell.
    """
    with open_text(path, newline="") as text:
        lines = _Lines(text, path)
        expected = 0
        for line in islice(lines, skipped, None):
            lines.end_row()
            if not line.isspace():
                tabs = line.count("\t")
                expected = expected or tabs
                if not tabs or tabs != expected:
                    return False
    return True


def _unquoted(cell: str) -> str:
    """Return the text of a cell that is quoted by CSV's rules. Any other cell stays as it is."""
    return cell[1:-1].replace('""', '"') if cell[:1] == '"' and _QUOTED.fullmatch(cell) else cell


def read_text(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield a document in pieces or, if other columns are wanted, the rows of a table that Excel saved as `.txt`."""
    if set(columns) - {"text"}:
        _require_header(path, columns)
        yield from read_delimited(path, columns, warn)
        return
    with open_text(path, newline=None) as text:
        piece = text.read(PIECE + 1)
        while len(piece) > PIECE:
            end = _end_of_piece(piece)
            yield {"text": piece[:end], CONTINUED: True}
            piece = piece[end:] + text.read(end)
            if len(piece) <= PIECE:
                yield {"text": piece}
                return
        if piece.strip():
            yield {"text": piece}


def _end_of_piece(text: str) -> int:
    for pattern in _BOUNDARIES:
        if match := pattern.match(text, PIECE // 2):
            return match.end()
    return PIECE


def _require_header(path: str, columns: Sequence[str]) -> None:
    with open_text(path, newline=None) as text:
        lines = islice(iter(lambda: text.readline(PIECE), ""), HEADER_ROWS)
        if not any(is_header(re.split("[\t,;|]", line.replace('"', "")), columns) for line in lines):
            raise DataError(
                f"A .txt file is one document in the column 'text'; the task reads {', '.join(map(repr, columns))}.",
                where=path,
                advice="For a table, put the names of the columns into the first line.",
            )
