"""Parquet and Arrow files, with the metadata of the library `datasets`."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pyarrow as pa
import pyarrow.parquet

from zoray._core.data.readers.columns import Cells, Warn, find_column
from zoray._core.data.readers.limits import MAX_ROW, check_expansion, row_too_long
from zoray._core.data.readers.position import note_position
from zoray._core.data.readers.streams import suffix
from zoray._core.system import files as stores

_BATCH_ROWS = 1024
_BUFFER_BYTES = 1 << 20


def read_parquet(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield the rows of a Parquet file."""
    with stores.open_file(path) as stream:
        file_size = stream.seek(0, os.SEEK_END)
        file = pa.parquet.ParquetFile(stream, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        wanted = _columns_to_read(file.schema_arrow.names, columns)
        before = 0
        for number in range(file.num_row_groups):
            group = file.metadata.row_group(number)
            chunks = [group.column(index) for index in range(group.num_columns)]
            chunks = [chunk for chunk in chunks if chunk.path_in_schema.partition(".")[0] in wanted]
            size = sum(chunk.total_uncompressed_size for chunk in chunks)
            check_expansion(sum(chunk.total_compressed_size for chunk in chunks), size, path)
            # Dictionary encoding stores a repeated text once, so the decoded first row counts too.
            first = next(file.iter_batches(1, row_groups=[number], columns=wanted), None)
            row_size = max(1, size // max(1, group.num_rows), 0 if first is None else first.nbytes)
            rows = max(1, min(_BATCH_ROWS, MAX_ROW // row_size))
            for batch in file.iter_batches(rows, row_groups=[number], columns=wanted):
                note_position(path, file_size * before // file.metadata.num_rows)
                yield from _rows(batch, path, before)
                before += len(batch)


def read_arrow(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield the rows of an Arrow file, in the stream format or the file format (Feather)."""
    before = 0
    offset = 0  # too large if the batches are compressed
    with _open_arrow(path) as (schema, batches):
        wanted = _columns_to_read(schema.names, columns)
        for batch in batches:
            note_position(path, offset)
            yield from _rows(batch.select(wanted), path, before)
            offset += batch.nbytes
            before += len(batch)


def class_names(path: str, column: str) -> list[str] | None:
    """Return the names of a column's numbers, if `datasets` wrote it as a ClassLabel."""
    metadata = schema_of(path).metadata
    features = json.loads((metadata or {}).get(b"huggingface", "{}")).get("info", {}).get("features") or {}
    feature = features.get(find_column(features, column))
    if isinstance(feature, dict):
        feature = feature.get("feature", feature)  # of the items of a list
    if isinstance(feature, dict) and feature.get("_type") == "ClassLabel":
        return [str(name) for name in feature["names"]]
    return None


def schema_of(path: str) -> Any:
    """Return the Arrow schema of a file."""
    if suffix(path) == ".parquet":
        with stores.open_file(path) as stream:
            return pa.parquet.ParquetFile(stream).schema_arrow
    with _open_arrow(path) as (schema, _):
        return schema


@contextmanager
def _open_arrow(path: str) -> Iterator[tuple[Any, Iterator[Any]]]:
    """Yield the schema and the record batches. A local file is mapped, so a large batch takes no memory."""
    with stores.open_file(path) if stores.is_uri(path) else pa.memory_map(path) as stream:
        is_file_format = stream.read(6) == b"ARROW1"
        stream.seek(0)
        if is_file_format:
            reader = pa.ipc.open_file(stream)
            yield reader.schema, map(reader.get_batch, range(reader.num_record_batches))
        else:
            reader = pa.ipc.open_stream(stream)
            yield reader.schema, iter(reader)


def _columns_to_read(names: list[str], columns: Sequence[str]) -> list[str]:
    """Return the columns to read, or all if one is missing, so that the message can name those there are."""
    matches = [find_column(names, column) for column in columns]
    if not matches or None in matches:
        return names
    return [name for name in names if name in matches]


def _rows(batch: Any, path: str, before: int) -> Iterator[Cells]:
    """Yield the rows of a batch, converted a few megabytes at a time; `before` rows of the file precede it."""
    if len(batch) > _BATCH_ROWS or (len(batch) > 1 and batch.nbytes > MAX_ROW):
        half = len(batch) // 2
        yield from _rows(batch.slice(0, half), path, before)
        yield from _rows(batch.slice(half), path, before + half)
        return
    # A character has up to four bytes.
    if batch.nbytes > 4 * MAX_ROW or (batch.nbytes > MAX_ROW and _characters(batch.to_pylist()) > MAX_ROW):
        raise row_too_long(f"{path}, row {before + 1}")
    yield from batch.to_pylist()


def _characters(value: Any) -> int:
    if isinstance(value, dict | list):
        return sum(map(_characters, value.values() if isinstance(value, dict) else value))
    return len(value) if isinstance(value, str | bytes) else 1
