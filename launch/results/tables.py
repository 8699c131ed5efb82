"""Writes rows with further columns as CSV, JSON Lines or Parquet, a chunk at a time."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet

from zoray.data.source import Cells
from zoray.data.tokens import sized_chunks
from zoray.errors import DataError
from zoray.system import strict_json

Chunk = list[Cells] | Any
"""Some rows: a list, or for Parquet a record batch of Arrow."""

Extended = tuple[Chunk, Mapping[str, list[Any]]]
"""A chunk, and the cells of the columns that it gains."""

_CHUNK_ROWS = 8192
_CHUNK_CHARACTERS = 1 << 24

_GROUP_BYTES = 32 << 20
"""Size of a row group of Parquet."""

_MOST_KEYS = 256
"""Different keys within a column's objects that Parquet gets as a struct, which has a cell for each in every row."""

_MOST_UNUSED = 1000
"""Columns of a table beyond those of its widest row."""

_FORMULA = re.compile(r"(?s)[\t\r]|\s*+([-+=＝＋－]|[@＠](?=.*?(\w\s?\(|\|)))")  # noqa: RUF001 (the wide forms count too)
"""A cell that a spreadsheet may run. Behind `@`, that takes a call or a link to a program: a mention stays text."""

_NUMBER = re.compile(r"[-+]?(\d++([.,]\d*+)?|[.,]\d++)([eE][-+]?\d++)?")

_ARROW_ERRORS = (pa.ArrowException, OverflowError, TypeError, UnicodeError)


def chunks_of(rows: Iterable[Cells]) -> Iterable[list[Cells]]:
    """Return the rows in lists of bounded size."""
    return sized_chunks(rows, _characters, _CHUNK_CHARACTERS, _CHUNK_ROWS)


def _characters(row: Cells) -> int:
    return sum(8 + len(cell if isinstance(cell, str | bytes) else str(cell)) for cell in row.values())


class Columns:
    """The columns of a result, in their order.

    Args:
        has_types: Whether the format needs a type for each.

    Attributes:
        types: The Arrow type of each. None stands for cells of several types, which become texts.
        metadata: What pandas or `datasets` have noted in the first typed file, such as the index.
        has_mark: Whether a CSV file begins with a byte-order mark.
    """

    def __init__(self, has_types: bool = False) -> None:
        self.has_types = has_types
        self.types: dict[str, Any] = {}
        self.metadata: Any = None
        self.has_mark = False
        self._keys: dict[str, set[tuple[str, ...]]] = {}
        self._widest = 0

    def add_rows(self, rows: list[Cells]) -> None:
        """Add the columns of some rows, and change those types that cannot hold their cells."""
        self._widest = max(self._widest, *map(len, rows))
        cells: dict[str, list[Any]] = {}
        for row in rows:
            for name, cell in row.items():
                cells.setdefault(name, []).append(cell)
        for name, of_column in cells.items():
            self.add(name, self._type_of(name, of_column) if self.has_types else None)

    def add_schema(self, schema: Any, names: Sequence[str]) -> None:
        """Add the columns that a file declares, under these names."""
        self._widest = max(self._widest, len(names))
        self.metadata = self.metadata or schema.metadata
        for name, kind in zip(names, schema.types, strict=True):
            self.add(name, kind)

    def add(self, name: str, kind: Any) -> None:
        """Add a column, or let it hold another type too."""
        known = self.types.setdefault(name, kind)
        if known is kind or known == kind:
            return
        self.types[name] = None
        if known is not None and kind is not None:
            with suppress(*_ARROW_ERRORS):
                schemas = [pa.schema({name: known}), pa.schema({name: kind})]
                self.types[name] = pa.unify_schemas(schemas, promote_options="permissive").field(0).type

    def require_table(self) -> None:
        """Raise a `DataError` if a column for each key would make the file grow with the square of its rows."""
        if len(self.types) > self._widest + _MOST_UNUSED:
            what = f"The rows have {len(self.types):,} different keys, and at most {self._widest:,} each."
            raise DataError(what, where="--to", advice="A table would be nearly empty. Write them to a .jsonl file.")

    def _type_of(self, name: str, cells: list[Any]) -> Any:
        keys = self._keys.setdefault(name, set())
        for path in _key_paths(cells):
            if len(keys) > _MOST_KEYS:
                break
            keys.add(path)
        with suppress(*_ARROW_ERRORS):
            return None if len(keys) > _MOST_KEYS else pa.array(cells).type
        return None


def _key_paths(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield (*path, key)
            yield from _key_paths(inner, (*path, key))
    else:
        for inner in value if isinstance(value, list) else ():
            if isinstance(inner, dict | list):
                yield from _key_paths(inner, path)


def joined(chunks: Iterable[Extended]) -> Iterator[Cells]:
    """Yield the rows of lists with their further cells."""
    for rows, added in chunks:
        for index, row in enumerate(rows):
            yield {**row, **{name: cells[index] for name, cells in added.items()}}


def _write_csv(path: Path, columns: Columns, chunks: Iterable[Extended]) -> int:
    changed = 0

    def for_spreadsheet(cell: Any) -> str | None:
        """Return a cell's text, after an apostrophe if a spreadsheet would otherwise run it as a formula."""
        nonlocal changed
        if isinstance(cell, str) and _FORMULA.match(cell) and not _NUMBER.fullmatch(cell):
            changed += 1
            return f"'{cell}"
        return _text(cell)

    encoding = "utf-8-sig" if columns.has_mark else "utf-8"
    with path.open("w", encoding=encoding, errors="backslashreplace", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(for_spreadsheet(getattr(name, "written", name)) for name in columns.types)
        writer.writerows([for_spreadsheet(row.get(name)) for name in columns.types] for row in joined(chunks))
    return changed


def _write_json_lines(path: Path, columns: Columns, chunks: Iterable[Extended]) -> int:
    # JSON spells an unpaired surrogate as `backslashreplace` does.
    with path.open("w", encoding="utf-8", errors="backslashreplace") as file:
        file.writelines(_json(row) + "\n" for row in joined(chunks))
    return 0


def _write_parquet(path: Path, columns: Columns, chunks: Iterable[Extended]) -> int:
    # Parquet has no type for an object without keys.
    as_texts = {name for name, kind in columns.types.items() if kind is None or "struct<>" in str(kind)}
    types = {name: pa.string() if name in as_texts else kind for name, kind in columns.types.items()}
    schema = pa.schema(types, columns.metadata)

    def column(name: str, chunk: Chunk) -> Any:
        if isinstance(chunk, list):
            cells = [row.get(name) for row in chunk]
        elif (index := chunk.schema.get_field_index(name)) < 0:
            return pa.nulls(len(chunk), types[name])
        elif name not in as_texts:
            return chunk[index] if chunk[index].type == types[name] else chunk[index].cast(types[name])
        else:
            cells = chunk[index].to_pylist()
        if name in as_texts:
            cells = [text and text.encode(errors="backslashreplace").decode() for text in map(_text, cells)]
        return pa.array(cells, types[name])

    def batch(chunk: Chunk, added: Mapping[str, list[Any]]) -> Any:
        arrays = [pa.array(added[name], types[name]) if name in added else column(name, chunk) for name in types]
        return pa.Table.from_arrays(arrays, schema=schema)

    with pyarrow.parquet.ParquetWriter(path, schema) as writer:
        for group in sized_chunks((batch(*chunk) for chunk in chunks), lambda table: table.nbytes, _GROUP_BYTES):
            writer.write_table(pa.concat_tables(group))
    return 0


def _text(cell: Any) -> str | None:
    if cell is None:
        return None
    return _json(cell) if isinstance(cell, list | dict) else str(cell)


def _json(value: Any) -> str:
    """Return JSON with null in place of NaN and the infinities. pydantic's would refuse an unpaired surrogate."""
    return strict_json.dumps(value, default=str, ensure_ascii=False)


WRITERS: dict[str, Callable[[Path, Columns, Iterable[Extended]], int]] = {
    ".csv": _write_csv,
    ".jsonl": _write_json_lines,
    ".ndjson": _write_json_lines,
    ".parquet": _write_parquet,
}
"""By suffix, the function that writes a file, and returns the number of cells that it has changed."""
