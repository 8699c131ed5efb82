"""Writes rows as CSV, JSON Lines or Parquet, a chunk at a time."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet

from zoray._core.data.source import Cells
from zoray._core.data.tokens import sized_chunks

Types = Mapping[str, Any]
"""The Arrow type of each column, in their order. None stands for cells of several types, which become texts."""

_CHUNK_ROWS = 8192
_CHUNK_CHARACTERS = 1 << 24

_FORMULA = re.compile(r"[\t\r]|\s*[-+=@＝＋－＠]")  # noqa: RUF001 (spreadsheets take the wide forms too)
_NUMBER = re.compile(r"[-+]?(\d+[.,]?\d*|[.,]\d+)([eE][-+]?\d+)?")

_ARROW_ERRORS = (pa.ArrowException, OverflowError, TypeError, UnicodeError)


def chunks_of(rows: Iterable[Cells]) -> Iterable[list[Cells]]:
    """Return the rows in lists of bounded size."""
    return sized_chunks(rows, lambda row: len(str(row)), _CHUNK_CHARACTERS, _CHUNK_ROWS)


def widen(types: dict[str, Any], rows: list[Cells]) -> None:
    """Add the columns of some rows to `types`, and change those types that cannot hold their cells."""
    for name in dict.fromkeys(name for row in rows for name in row):
        known = types.setdefault(name, pa.null())
        if known is None:
            continue
        try:
            seen = pa.array([row.get(name) for row in rows]).type
            schemas = [pa.schema({name: known}), pa.schema({name: seen})]
            types[name] = pa.unify_schemas(schemas, promote_options="permissive").field(0).type
        except _ARROW_ERRORS:
            types[name] = None


def _write_csv(path: Path, types: Types, rows: Iterable[Cells]) -> None:
    with path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(map(_for_spreadsheet, types))
        writer.writerows([_for_spreadsheet(row.get(name)) for name in types] for row in rows)


def _for_spreadsheet(cell: Any) -> str | None:
    """Return a cell's text, after an apostrophe if a spreadsheet would otherwise run it as a formula."""
    text = _text(cell)
    is_formula = isinstance(cell, str) and _FORMULA.match(cell) and not _NUMBER.fullmatch(cell)
    return f"'{text}" if is_formula else text


def _write_json_lines(path: Path, types: Types, rows: Iterable[Cells]) -> None:
    # JSON spells an unpaired surrogate as `backslashreplace` does.
    with path.open("w", encoding="utf-8", errors="backslashreplace") as file:
        file.writelines(_json(row) + "\n" for row in rows)


def _write_parquet(path: Path, types: Types, rows: Iterable[Cells]) -> None:
    # Parquet has no type for an object without keys.
    as_texts = {name for name, kind in types.items() if kind is None or "struct<>" in str(kind)}
    schema = pa.schema({name: pa.string() if name in as_texts else kind for name, kind in types.items()})

    def column(name: str, chunk: list[Cells]) -> Any:
        cells = [row.get(name) for row in chunk]
        if name in as_texts:
            cells = [text and text.encode(errors="backslashreplace").decode() for text in map(_text, cells)]
        return pa.array(cells, schema.field(name).type)

    with pyarrow.parquet.ParquetWriter(path, schema) as writer:
        for chunk in chunks_of(rows):
            writer.write_table(pa.Table.from_arrays([column(name, chunk) for name in types], schema=schema))


def _text(cell: Any) -> str | None:
    if cell is None:
        return None
    return _json(cell) if isinstance(cell, list | dict) else str(cell)


def _json(value: Any) -> str:
    """Return JSON with null in place of NaN and the infinities. pydantic's would refuse an unpaired surrogate."""
    finite = json.loads(json.dumps(value, default=str), parse_constant=lambda _: None)
    return json.dumps(finite, ensure_ascii=False)


WRITERS: dict[str, Callable[[Path, Types, Iterable[Cells]], None]] = {
    ".csv": _write_csv,
    ".jsonl": _write_json_lines,
    ".ndjson": _write_json_lines,
    ".parquet": _write_parquet,
}
