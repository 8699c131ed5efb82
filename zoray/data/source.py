"""The rows of a data set: a file, the files of a folder in the order of their names, or a data set of the hub.

A path may be local or on an object store, and have a pattern: `data/train-*`. Text may be compressed
(`.gz`, `.bz2`, `.zst`). docs/data.md describes the formats.
"""

from __future__ import annotations

import csv
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, islice
from statistics import median_high
from typing import Any

from zoray.data.cells import as_text, is_blank, sole_item
from zoray.data.readers import columnar
from zoray.data.readers.bad_rows import keeping_bad_rows
from zoray.data.readers.columns import (
    COMMON_COLUMNS,
    HEADER_ROWS,
    Cells,
    EmptyRow,
    Warn,
    clean_name,
    find_column,
    normalized_name,
    short,
)
from zoray.data.readers.delimited import (
    CONTINUED,
    DELIMITERS,
    SEPARATOR_LINE,
    lines_near_header,
    read_delimited,
    read_text,
)
from zoray.data.readers.folders import data_files, download, is_hub_name
from zoray.data.readers.json_feature import with_json_values
from zoray.data.readers.json_rows import read_json
from zoray.data.readers.missing_column import no_column
from zoray.data.readers.spreadsheet import open_sheets, read_workbook
from zoray.data.readers.streams import open_text, suffix
from zoray.errors import ConfigError, DataError, reason, shorten
from zoray.schema.section import Paths, listed
from zoray.schema.sites import AT_SITES
from zoray.schema.tasks.base import EMPTY_PROMPTS, CellKind, TaskSection
from zoray.schema.tasks.reward import RewardTask
from zoray.system import files as stores
from zoray.system.files import File
from zoray.upload_names import with_submitted_names

__all__ = ["CONTINUED", "Cells", "Row", "class_names", "find_column", "find_files", "read_rows"]

Row = tuple[Cells, str]
"""A row's cells by column, and its place for messages."""

READERS: dict[str, Callable[[str, Sequence[str], Warn], Iterator[Cells]]] = {
    ".jsonl": read_json,
    ".ndjson": read_json,
    ".json": read_json,
    ".csv": read_delimited,
    ".tsv": read_delimited,
    ".parquet": columnar.read_columnar,
    ".arrow": columnar.read_columnar,
    ".feather": columnar.read_columnar,
    ".xlsx": read_workbook,
    ".xlsm": read_workbook,
    ".txt": read_text,
}
COLUMNAR = (".parquet", ".arrow", ".feather")
_DOUBTFUL_STARTS = " \t\n\v\f\r\x1c\x1d\x1e\x1f[({"
"""First characters of a cell that may be blank, or a list that was written as text."""

_ACCEPTED: dict[CellKind, tuple[tuple[type, ...], str]] = {
    "text": ((str,), "text"),
    "label": ((str, int, float, bool), "an integer or text"),
    "value": ((str, int, float, bool, list, dict, type(None)), "text, a number, a list or a mapping"),
    "document": ((str, list), "text, or a list of messages"),
}

_OF_CHATS = ("messages", "conversations", "system", "input", "context", "response", "rejected", "target")
_OF_TEXTS = ("article", "document", "summary", "content", "review", "premise", "hypothesis", "sentence1", "sentence2")
_OF_LABELS = ("labels", "class", "category", "sentiment", "intent", "tags")
_USUAL_NAMES = frozenset(("id", *COMMON_COLUMNS, *_OF_CHATS, *_OF_TEXTS, *_OF_LABELS))

_Rows = list[list[str]]


def _ignore(warning: str) -> None:
    """Drop a warning, for callers that only look ahead. Whoever reads all rows passes the warnings on."""


def find_files(path: Paths, *, held_out: bool = False, warn: Warn = _ignore) -> list[File]:
    """Return the files of a data set.

    If it has splits, they are those of `train`, or with `held_out` of `validation` or `test`.

    Raises:
        DataError: The path does not exist, is of no known format, or is a folder without such files.
    """
    if path == AT_SITES:
        what = "This command reads data, and only the run's sites have them."
        raise ConfigError(what, where="sites", advice="Run it on a machine of a site, and add site=NAME.")
    files = [file for element in listed(path) for file in _files_of(element, held_out, warn)]
    if repeated := [file.path for file, count in Counter(files).items() if count > 1]:
        warn(f"named several times, and read as often: {shorten(repeated)}.")
    return files


def _files_of(path: str, held_out: bool, warn: Warn) -> list[File]:
    if is_hub_name(path) and suffix(path) not in READERS:
        return list(download(path, held_out))
    try:
        return data_files(path, READERS, held_out, warn)
    except stores.StoreError as error:
        advice = error.advice
        if with_submitted_names(path) != path:
            advice = "It was uploaded for the run. If that copy is gone, name another: task.train=PATH task.eval=PATH."
        elif not stores.is_uri(path):
            advice = f"{advice} Relative paths begin beside the run file, or where the command runs."
        raise DataError(f"{error.what}.", where=stores.shown(path), advice=advice) from error


def keeps_empty_rows(task: TaskSection) -> bool:
    """Return whether an empty prompt alone is a row. It is if an environment may make up the task."""
    return isinstance(task, RewardTask) and task.environment is not None


def read_rows(
    files: list[File],
    columns: Mapping[str, CellKind],
    others: bool = False,
    *,
    warn: Warn = _ignore,
    keep_empty: bool = False,
    see: Callable[[Cells], None] | None = None,
) -> Iterator[Row]:
    """Yield the rows of all files, with the named columns, every cell checked.

    Args:
        others: Whether the rows have their other columns too, unchecked.
        keep_empty: Whether a row counts that has one empty text and nothing else.
        see: Function that is shown each row with all its columns. One that is not loaded has the value True.

    Raises:
        DataError: There is no row, a file cannot be parsed, a column is missing, or a cell is null or of another type.
    """
    empty = True
    blank = Counter[str]()
    kinds = tuple(columns.items())
    for file in files:
        # Other readers find the header by the columns, and return all of them anyway.
        wanted = [] if others and suffix(file.path) in COLUMNAR else list(columns)
        prefix = f"{file.path}, row "
        with reading(file):
            if see and wanted and suffix(file.path) in COLUMNAR:
                see(dict.fromkeys(columnar.schema_of(file.path).names, True))
            for number, row in _numbered_rows(file.path, wanted, warn, keep_empty):
                if see:
                    see(row)
                where = f"{prefix}{number}"
                cells = dict(row) if others or CONTINUED in row else {}
                for column, kind in kinds:
                    cell = row.get(column)
                    is_plain_text = type(cell) is str and cell and cell.isascii() and cell[0] not in _DOUBTFUL_STARTS
                    if not is_plain_text:  # most cells are, and need no further check
                        cell = checked_cell(row, column, kind, where)
                        if kind == "text" and not cell.strip():
                            if not blank:
                                warn(f"{where}: the column {column} is empty. If this is a row of totals, remove it.")
                            blank[column] += 1
                    cells[column] = cell
                yield cells, where
                empty = False
    if blank.total() > 1:
        for column, count in blank.items():
            warn(f"{shorten([file.name for file in files])}: rows with no text in the column {column}: {count:,}.")
    if empty:
        advice = "Check task.train and task.eval. A table needs the names of its columns, and rows below them."
        if keep_empty:
            advice = EMPTY_PROMPTS
        raise DataError("The data set is empty.", where=files[0].path if files else None, advice=advice)


def read_whole_rows(file: File, wanted: Sequence[str], is_table: bool, warn: Warn) -> Iterator[Cells]:
    """Yield every row of a text file or a workbook with all its cells, unchecked. A `BadRow` has what could be read.

    Args:
        wanted: Columns by which the header is found.
        is_table: Whether a .txt file must be a table, and not one document.

    Raises:
        DataError: The file as a whole cannot be read.
    """
    read = read_delimited if suffix(file.path) == ".txt" and is_table else _below_header

    def rows() -> Iterator[Cells]:
        with reading(file):
            for row in read(file.path, list(wanted), warn):
                row.pop(CONTINUED, None)
                yield row

    return keeping_bad_rows(rows())


def _numbered_rows(path: str, wanted: list[str], warn: Warn, keep_empty: bool) -> Iterator[tuple[int, Cells]]:
    """Return the rows that are not empty. NaN, which pandas has for an empty cell, is null."""
    rows = _below_header(path, wanted, warn)
    if suffix(path) in COLUMNAR:
        rows = with_json_values(rows, path)
    if READERS[suffix(path)] in (read_delimited, read_workbook, read_text):  # these leave out other empty rows
        return enumerate((row for row in rows if keep_empty or type(row) is not EmptyRow), start=1)
    return _without_empty(enumerate(rows, start=1), path, warn, keep_empty)


def _without_empty(
    rows: Iterator[tuple[int, Cells]], path: str, warn: Warn, keep_empty: bool
) -> Iterator[tuple[int, Cells]]:
    skipped = 0
    for number, row in rows:
        is_empty = True
        for name, cell in row.items():
            if type(cell) is str:
                is_empty = is_empty and (not cell or cell.isspace())
            elif type(cell) is float and math.isnan(cell):
                row[name] = None
            elif cell is not None:
                is_empty = False
        if is_empty and not (keep_empty and sum(cell is not None for cell in row.values()) == 1):
            skipped += 1
        else:
            yield number, row
    if skipped:
        warn(f"{path}: empty rows were skipped: {skipped:,}.")


def _below_header(path: str, wanted: list[str], warn: Warn) -> Iterator[Cells]:
    """Return the rows below the header that has the wanted columns, or else below the likeliest one."""
    reader = READERS[suffix(path)]
    if not wanted:
        return reader(path, guess_columns(path), warn)
    rows = reader(path, wanted, warn)
    try:
        first = list(islice(rows, 1))
    except DataError:
        guessed = guess_columns(path)
        if not guessed:
            raise
        return reader(path, guessed, warn)  # a title may have been taken for the header
    if any(find_column(row, column) is None for row in first for column in wanted) and (guessed := guess_columns(path)):
        return reader(path, guessed, warn)
    return chain(first, rows)


def class_names(files: list[File], column: str) -> list[str] | None:
    """Return the names that the files give to the numbers in a column (a ClassLabel of `datasets`), if they do.

    Raises:
        DataError: Two files declare different names.
    """
    names = None
    for file in files:
        with reading(file):
            own = columnar.class_names(file.path, column) if suffix(file.path) in COLUMNAR else None
        if names and own and own != names:
            what = f"The file numbers the classes as {short(own, 80)}, and another as {short(names, 80)}."
            raise DataError(what, where=f"{file.path}, column {column}", advice="Give all files the same ClassLabel.")
        names = names or own
    return names


@contextmanager
def reading(file: File) -> Iterator[None]:
    """Turn the errors of formats and object stores into a DataError."""
    try:
        yield
    except DataError:
        raise
    except Exception as error:
        advice = "Check that it is complete, and of the format that its suffix says."
        if isinstance(error, stores.StoreError):
            advice = error.advice
        elif isinstance(error, PermissionError):
            advice = "Let the user who runs Zoray read it, on every machine."
        raise DataError(f"The file cannot be read: {reason(error)}.", where=file.path, advice=advice) from error


def checked_cell(row: Cells, column: str, kind: CellKind, where: str) -> Any:
    """Return the cell of a column.

    Raises:
        DataError: The column is missing, or the cell is null or of another type.
    """
    name = column if column in row else find_column(row, column)
    if name is None:
        raise no_column(row, column, kind, where)
    cell = row[name]
    if kind == "label" and (type(cell) is list or (type(cell) is str and cell[:1] in _DOUBTFUL_STARTS)):
        cell = sole_item(cell)
    accepted, wanted = _ACCEPTED[kind]
    if type(cell) not in accepted:
        cell = as_text(cell)
    if kind == "label" and is_blank(cell):
        advice = "Give the row a label, or remove it."
        what = f"The row has no label: the cell is {_describe(cell)}."
        raise DataError(what, where=f"{where}, column {column}", advice=advice)
    if type(cell) not in accepted:
        what = f"The cell is {_describe(cell)}; it must be {wanted}."
        raise DataError(what, where=f"{where}, column {column}", advice=_cell_advice(cell, kind))
    if type(cell) is str:
        try:
            cell.encode()  # as a tokenizer will
        except UnicodeEncodeError as error:
            near = cell[max(0, error.start - 20) : error.end]
            what = f"The cell has an unpaired surrogate, as where an emoji was cut in half: {near!r:.60}."
            raise DataError(what, where=f"{where}, column {column}", advice="Remove that character.") from None
    return cell


def _cell_advice(cell: Any, kind: CellKind) -> str:
    if is_blank(cell):
        return "Fill in the cell, or remove the row."
    if kind == "label" and isinstance(cell, list):
        return "Set task.multi_label to true, for rows with any number of labels."
    if kind == "document" and isinstance(cell, dict) and cell.keys() & {"role", "from"}:
        return "Write the chat as a list with an object for each message."
    return "Write one text into each cell of this column, or name another column in the section task."


def _describe(cell: Any) -> str:
    if cell is None:
        return "null"
    return "empty" if cell == "" else f"{short(cell)} ({type(cell).__name__})"


def guess_columns(path: str) -> list[str]:
    """Return the names by which a reader finds the likeliest header, or none if the file is no table.

    The header may be below titles, or behind cover sheets.
    """
    headers = [_header(rows) for rows in _readings(path) if rows]
    _, header = max(headers, key=lambda ranked: ranked[0], default=((), []))
    if suffix(path) == ".txt" and _usual(header) < 2:
        return []
    return [name for name in map(clean_name, header) if name]


def lacks_usual_header(path: str) -> bool:
    """Return whether a file is a table whose first line names its columns, and has none of the usual names."""
    header = guess_columns(path)
    return bool(header) and not _usual(header)


def _readings(path: str) -> list[_Rows]:
    """Return the first rows of each sheet, or those that each delimiter would give."""
    if suffix(path) in (".xlsx", ".xlsm"):
        with open_sheets(path) as sheets:
            return [sheet.top for sheet in sheets]
    if suffix(path) not in (".csv", ".tsv", ".txt"):
        return []
    with open_text(path, newline="") as text:
        lines = list(islice(filter(str.strip, lines_near_header(text)), HEADER_ROWS))
    delimiters = {".csv": DELIMITERS, ".tsv": "\t" + DELIMITERS, ".txt": "\t"}[suffix(path)]
    if lines and (declaration := SEPARATOR_LINE.fullmatch(lines[0])):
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
    return len(_USUAL_NAMES.intersection(normalized_name(cell) for cell in row if len(cell) < 100))
