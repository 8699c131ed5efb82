"""The reader of release 0.2.0, for runs with `data_rules: 1`.

Their ledgers hold a digest of the tokens, so the rows that this module gives must never change.
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, zip_longest
from pathlib import PurePosixPath
from typing import Any

import pyarrow as pa
import pyarrow.parquet

from zoray._core.data.readers.columns import Cells
from zoray._core.schema.tasks.base import CellKind
from zoray._core.system import files as stores
from zoray._core.system.files import File
from zoray.errors import DataError, reason

_COMPRESSED = (".gz", ".bz2", ".zst")
_EMPTY_ADVICE = "Check task.train and task.eval."
_ACCEPTED: dict[CellKind, tuple[tuple[type, ...], str]] = {
    "text": ((str,), "text"),
    "label": ((str, int, float, bool), "an integer or text"),
    "value": ((str, int, float, bool, list, dict, type(None)), "text, a number, a list or a mapping"),
    "document": ((str, list), "text, or a list of messages"),
}

_METADATA_FILES = ("dataset_info.json", "dataset_infos.json", "state.json")
"""Files that the library `datasets` writes beside the data."""

_SPLIT = re.compile(r"(train|test|val|dev)(?:idation|id|elopment|ing)?(?![a-z])")

_SURROGATE = re.compile("[\ud800-\udfff]")
"""An unpaired surrogate, which no tokenizer takes."""


def find_files(path: str) -> list[File]:
    """Return the files of a data set.

    Raises:
        DataError: The path does not exist, is of no known format, or is a folder without such files.
    """
    try:
        files = [file for file in stores.list_files(path) if file.name[0] not in "._"]
    except stores.StoreError as error:
        advice = error.advice
        if not stores.is_uri(path):
            advice = f"{advice} Relative paths begin beside the run file, or where the command runs."
        raise DataError(f"{error.what}.", where=stores.shown(path), advice=advice) from error
    known = [file for file in files if _suffix(file.path) in _READERS and file.name not in _METADATA_FILES]
    if not known:
        names = ", ".join(file.name for file in files[:5]) or "nothing"
        raise DataError(
            f"There is no file of a known format; found: {names}.",
            where=stores.shown(path),
            advice=f"Known are {', '.join(_READERS)}; text also with {', '.join(_COMPRESSED)}. "
            "Write a data set of the library `datasets` with `to_parquet`.",
        )
    matches = [_SPLIT.match(file.name) for file in known]
    splits = sorted({match[1] for match in matches if match})
    if len(splits) > 1:
        folder = stores.shown(known[0].path).rpartition("/")[0]
        train_first = sorted(splits, key=lambda split: split != "train")
        first, second = (f"{folder}/{split}*" for split in train_first[:2])
        advice = f"Name the files of one in task.train, as {first}, and of another in task.eval, as {second}."
        raise DataError(f"The folder has several splits: {', '.join(splits)}.", where=stores.shown(path), advice=advice)
    return known


def read_rows(files: list[File], columns: Mapping[str, CellKind], others: bool = False) -> Iterator[tuple[Cells, str]]:
    """Yield the rows of all files, with the named columns, every cell checked.

    With `others`, the rows have their other columns too, unchecked.

    Raises:
        DataError: There is no row, a file cannot be parsed, a column is missing, or a cell is null or of another type.
    """
    empty = True
    for file in files:
        try:
            for number, row in enumerate(_READERS[_suffix(file.path)](file, [] if others else list(columns)), start=1):
                where = f"{file.path}, row {number}"
                checked = {name: _checked(row, name, kind, where) for name, kind in columns.items()}
                yield ({**row, **checked} if others else checked), where
                empty = False
        except DataError:
            raise
        except Exception as error:
            # The libraries of object stores have errors of their own.
            advice = "Save it as UTF-8." if isinstance(error, UnicodeDecodeError) else None
            raise DataError(f"The file cannot be read: {reason(error)}.", where=file.path, advice=advice) from error
    if empty:
        raise DataError("The data set is empty.", where=files[0].path, advice=_EMPTY_ADVICE)


def _checked(row: Cells, column: str, kind: CellKind, where: str) -> Any:
    """Return the cell of a column. In prompts, `_` stands for spaces and hyphens of its name.

    Raises:
        DataError: The column is missing, or the cell is null or of another type.
    """
    name = column if column in row else next((key for key in row if re.sub(r"\W", "_", key) == column), None)
    if name is None:
        raise DataError(
            f"There is no column {column!r}; there are {', '.join(map(repr, row)) or 'none'}.",
            where=where,
            advice="Name the right one in the section task (label_column, text_column, prompt).",
        )
    cell = row[name]
    accepted, wanted = _ACCEPTED[kind]
    no_label = kind == "label" and (not str(cell).strip() or (type(cell) is float and not cell.is_integer()))
    if type(cell) not in accepted or no_label:
        what = "null" if cell is None else f"{_short(cell)} ({type(cell).__name__})"
        raise DataError(f"The cell is {what}; it must be {wanted}.", where=f"{where}, column {column}")
    if isinstance(cell, str) and not cell.isascii() and _SURROGATE.search(cell):
        raise DataError("The cell has an unpaired surrogate.", where=f"{where}, column {column}", advice="Remove it.")
    return cell


def _open(file: File) -> Any:
    """Return the content of a file, decompressed."""
    codec = {".gz": "gzip", ".bz2": "bz2", ".zst": "zstd"}.get(PurePosixPath(file.path).suffix)
    return pa.input_stream(stores.open_file(file.path), compression=codec)


def _read_parquet(file: File, columns: list[str]) -> Iterator[Cells]:
    with stores.open_file(file.path) as stream:
        reader = pa.parquet.ParquetFile(stream)
        present = reader.schema_arrow.names
        # All columns are read if one is missing, so that the message can name those there are.
        wanted = columns if columns and set(columns) <= set(present) else present
        for batch in reader.iter_batches(batch_size=1024, columns=wanted):
            yield from batch.to_pylist()


def _read_csv(file: File, columns: list[str]) -> Iterator[Cells]:
    """Read CSV or TSV, and skip blank rows."""
    csv.field_size_limit(1 << 30)
    with _open(file) as stream:
        lines = io.TextIOWrapper(stream, "utf-8-sig", newline="")
        header = next(filter(str.strip, lines), "")
        # Excel writes semicolons in many countries.
        delimiter = "\t" if _suffix(file.path) == ".tsv" else max(",;\t", key=header.count)
        by_line = delimiter == "\t" and _has_a_row_per_line(file)
        spaced = f"{delimiter} " in header
        quoting: Any = csv.QUOTE_NONE if by_line else csv.QUOTE_MINIMAL
        reader = csv.reader(
            chain([header], lines), delimiter=delimiter, quoting=quoting, skipinitialspace=spaced, strict=True
        )
        cells = (list(map(_unquoted, row)) if by_line else row for row in reader)
        rows = (row for row in cells if any(map(str.strip, row)))
        try:
            names = [name.strip() for name in next(rows, [])]
            if repeated := [name for name in columns or names if name and names.count(name) > 1]:
                raise csv.Error(f"several columns are named {repeated[0]!r}; rename all but one")
            for row in rows:
                if len(row) > len(names):
                    raise csv.Error(f"it has more cells than the header; cells must be separated by {delimiter!r}")
                yield dict(zip_longest(names, row))
        except csv.Error as error:
            raise csv.Error(f"line {reader.line_num}: {error}") from error


def _has_a_row_per_line(file: File) -> bool:
    """Return whether all lines have the same number of tabs, and at least one.

    Such files often have unpaired quotation marks in their texts, which CSV's rules would read as one long cell.
    """
    with _open(file) as stream:
        tabs = {line.count("\t") for line in io.TextIOWrapper(stream, "utf-8-sig") if line.strip()}
    return len(tabs) == 1 and 0 not in tabs


def _unquoted(cell: str) -> str:
    """Return the text of a cell that is quoted by CSV's rules. Any other cell stays as it is."""
    return cell[1:-1].replace('""', '"') if re.fullmatch(r'"(?:[^"]|"")*+"', cell) else cell


def _read_json(file: File, columns: list[str]) -> Iterator[Cells]:
    """Read an array of objects, or an object a line."""
    with _open(file) as stream:
        lines = io.TextIOWrapper(stream, "utf-8-sig", newline="\n")
        first = lines.readline()
        if not first.lstrip().startswith("["):
            yield from _read_lines(first, lines, file.path)
            return
        try:
            rows = json.loads(first + lines.read())
        except json.JSONDecodeError as error:
            raise DataError(f"This is not JSON: {error.msg}.", where=f"{file.path}, line {error.lineno}") from error
    for row in rows:
        yield _object(row, file.path)


def _read_lines(first: str, others: Iterator[str], path: str) -> Iterator[Cells]:
    for number, line in enumerate(chain([first], others), start=1):
        if not line.strip():
            continue
        try:
            yield _object(json.loads(line), f"{path}, line {number}")
        except json.JSONDecodeError as error:
            raise DataError(
                f"This line is not JSON: {error.msg}.",
                where=f"{path}, line {number}, character {error.colno}",
                advice="JSONL has one whole object per line.",
            ) from error


def _object(value: Any, where: str) -> Cells:
    if not isinstance(value, dict):
        raise DataError(f"This is not an object but {_short(value)}.", where=where)
    if value and all(isinstance(cell, dict) and "0" in cell for cell in value.values()):
        advice = "Write it with `df.to_json(path, orient='records', lines=True)`."
        raise DataError("This is one object with all rows, as pandas writes it.", where=where, advice=advice)
    return value


def _suffix(path: str) -> str:
    """Return the suffix that tells the format, without that of the compression."""
    pure = PurePosixPath(path)
    return (PurePosixPath(pure.stem).suffix if pure.suffix in _COMPRESSED else pure.suffix).lower()


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 40 else text[:37] + "..."


_READERS: dict[str, Callable[[File, list[str]], Iterator[Cells]]] = {
    ".jsonl": _read_json,
    ".ndjson": _read_json,
    ".json": _read_json,
    ".csv": _read_csv,
    ".tsv": _read_csv,
    ".parquet": _read_parquet,
}
