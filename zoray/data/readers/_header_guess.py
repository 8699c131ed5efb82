"""Finds the header of a table whose columns are not known, below titles and behind cover sheets."""

from __future__ import annotations

import csv
from itertools import islice
from statistics import median_high

from zoray.data.readers.columns import _COMMON_COLUMNS, HEADER_ROWS, _normalize, clean_name
from zoray.data.readers.delimited import _DELIMITERS, _SEPARATOR_LINE, _lines_near_header
from zoray.data.readers.spreadsheet import _open_sheets
from zoray.data.readers.streams import open_text, suffix

_OF_CHATS = ("messages", "conversations", "system", "input", "context", "response", "rejected", "target")
_OF_TEXTS = ("article", "document", "summary", "content", "review", "premise", "hypothesis", "sentence1", "sentence2")
_OF_LABELS = ("labels", "class", "category", "sentiment", "intent", "tags")
_USUAL_NAMES = frozenset(("id", *_COMMON_COLUMNS, *_OF_CHATS, *_OF_TEXTS, *_OF_LABELS))

_Rows = list[list[str]]


def guess_columns(path: str) -> list[str]:
    """Return the names by which a reader finds the likeliest header, or none if the file is no table."""
    headers = [_header(rows) for rows in _readings(path) if rows]
    _, header = max(headers, key=lambda ranked: ranked[0], default=((), []))
    if suffix(path) == ".txt" and _usual(header) < 2:
        return []
    return [name for name in map(clean_name, header) if name]


def _readings(path: str) -> list[_Rows]:
    """Return the first rows of each sheet, or those that each delimiter would give."""
    if suffix(path) in (".xlsx", ".xlsm"):
        with _open_sheets(path) as sheets:
            return [sheet.top for sheet in sheets]
    if suffix(path) not in (".csv", ".tsv", ".txt"):
        return []
    with open_text(path, newline="") as text:
        lines = list(islice(filter(str.strip, _lines_near_header(text)), HEADER_ROWS))
    delimiters = {".csv": _DELIMITERS, ".tsv": "\t" + _DELIMITERS, ".txt": "\t"}[suffix(path)]
    if lines and (declaration := _SEPARATOR_LINE.fullmatch(lines[0])):
        delimiters = declaration[1]
        del lines[0]
    csv.field_size_limit(1 << 30)
    tables = (csv.reader(lines, delimiter=delimiter, skipinitialspace=True) for delimiter in delimiters)
    return [[row for row in table if _width(row) and not row[0].startswith("# ")] for table in tables]


def _header(rows: _Rows) -> tuple[tuple[int, int], list[str]]:
    """Return how well the rows look like a table, and its header."""
    width = median_high(map(_width, rows))
    # A title has fewer cells than most rows. pandas leaves the column of its index without a name.
    first_full = next(row for row in rows if _width(row) + (not row[0] and _width(row) > 1) >= width)
    best_named = max(rows, key=lambda row: (_usual(row), _width(row) > 1))
    # One usual name alone may be a cell of the data.
    may_be_data = rows.index(best_named) > rows.index(first_full) and _width(rows[-1]) > 1
    is_better = _usual(best_named) > max(_usual(first_full), may_be_data)
    header = best_named if is_better else first_full
    as_wide = sum(len(row) == len(header) > 1 for row in rows)
    return (_usual(header), as_wide), header


def _width(row: list[str]) -> int:
    return sum(1 for cell in row if cell.strip())


def _usual(row: list[str]) -> int:
    return len(_USUAL_NAMES.intersection(_normalize(cell) for cell in row if len(cell) < 100))
