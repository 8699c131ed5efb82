"""Parquet and Arrow files, with the metadata of the library `datasets`."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet

from zoray.data.readers.columns import Cells, Warn, find_column
from zoray.data.readers.limits import MAX_ROW, check_expansion, expands_too_much, most_repeated, row_too_long
from zoray.data.readers.position import note_position
from zoray.data.readers.streams import suffix
from zoray.system import files as stores

_BATCH_ROWS = 1024
_BUFFER_BYTES = 1 << 20

_DECODED_BYTES = 64_000_000
"""Size of a batch in which every row has the longest texts of the file's dictionaries."""

_SCANNED_ROWS = 1 << 14


def read_columnar(path: str, columns: Sequence[str], warn: Warn) -> Iterator[Cells]:
    """Yield the rows of a Parquet file, or of an Arrow file in the stream format or the file format (Feather)."""
    for batch in read_batches(path, columns):
        yield from batch.to_pylist()


def read_batches(path: str, columns: Sequence[str] = ()) -> Iterator[Any]:
    """Yield record batches of a few megabytes, with some columns or with all.

    Raises:
        DataError: A row is too long, or the file is a decompression bomb.
    """
    before = 0
    for batch in (_parquet_batches if suffix(path) == ".parquet" else _arrow_batches)(path, columns):
        yield from _slices(batch, path, before)
        before += len(batch)


def _parquet_batches(path: str, columns: Sequence[str]) -> Iterator[Any]:
    with stores.open_file(path) as stream:
        file_size = stream.seek(0, os.SEEK_END)
        file = pa.parquet.ParquetFile(stream, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        names = file.schema_arrow.names
        wanted = _columns_to_read(names, columns)
        leaves = [index for index in range(len(file.schema)) if _is_within(file.schema.column(index).path, wanted)]
        texts = [index for index in leaves if file.schema.column(index).physical_type == "BYTE_ARRAY"]
        before = 0
        for number in range(file.num_row_groups):
            group = file.metadata.row_group(number)
            size = sum(group.column(index).total_uncompressed_size for index in leaves)
            check_expansion(sum(group.column(index).total_compressed_size for index in leaves), size, path)
            rows = min(_BATCH_ROWS, MAX_ROW // max(1, size // max(1, group.num_rows)))
            # A dictionary stores a repeated text once, so the stored size says little about the decoded one.
            repeated = sum(_repeated_bytes(stream, file.metadata, number, index, path) for index in texts)
            rows = max(1, min(rows, _DECODED_BYTES // max(1, repeated)))
            for batch in file.iter_batches(rows, row_groups=[number], columns=None if wanted == names else wanted):
                note_position(path, file_size * before // file.metadata.num_rows)
                yield batch
                before += len(batch)


def _is_within(leaf: str, columns: list[str]) -> bool:
    return any(leaf == name or leaf.startswith(f"{name}.") for name in columns)


def _repeated_bytes(stream: Any, metadata: Any, group: int, leaf: int, path: str) -> int:
    """Return the size of a row that has only the longest text of a column's dictionary. No text is decoded for that.

    Raises:
        DataError: The texts are repeated as only in a decompression bomb.
    """
    chunk = metadata.row_group(group).column(leaf)
    values_per_row: int = math.ceil(chunk.num_values / max(1, metadata.row_group(group).num_rows))
    if not chunk.has_dictionary_page:
        return 0
    if chunk.total_uncompressed_size * chunk.num_values <= _DECODED_BYTES:
        return int(chunk.total_uncompressed_size * values_per_row)
    file = pa.parquet.ParquetFile(stream, metadata=metadata, read_dictionary=[leaf], buffer_size=_BUFFER_BYTES)

    def encoded(rows: int) -> Iterator[Any]:
        for batch in file.iter_batches(rows, row_groups=[group], columns=[chunk.path_in_schema]):
            yield _leaf_of(batch.column(0))

    # The first value brings the whole dictionary. Arrow cannot add pages of deltas to it, which may follow much later.
    first = next(filter(lambda values: values.null_count < len(values), encoded(1)), None)
    if first is None or not pa.types.is_dictionary(first.type):
        return 0
    longest: int = pc.max(pc.binary_length(first.dictionary)).as_py()
    stored = chunk.total_compressed_size
    if longest * chunk.num_values > most_repeated(stored) and not any("DELTA" in name for name in chunk.encodings):
        decoded = 0
        for values in encoded(_SCANNED_ROWS):
            decoded += pc.sum(pc.binary_length(values.dictionary).take(values.indices)).as_py() or 0
            if decoded > most_repeated(stored):
                raise expands_too_much(path)
    return longest * values_per_row


def _leaf_of(array: Any) -> Any:
    """Return the values within the lists and structs of an array that has one column of Parquet."""
    while True:
        if isinstance(array, pa.ExtensionArray):
            array = array.storage
        elif pa.types.is_struct(array.type):
            array = array.field(0)
        elif pa.types.is_nested(array.type):
            array = array.values
        else:
            return array


def _arrow_batches(path: str, columns: Sequence[str]) -> Iterator[Any]:
    offset = 0  # too large if the batches are compressed
    with _open_arrow(path) as (schema, batches):
        wanted = _columns_to_read(schema.names, columns)
        for batch in batches:
            note_position(path, offset)
            yield batch if wanted == schema.names else batch.select(wanted)
            offset += batch.nbytes


def as_printed(batch: Any) -> Any:
    """Return a batch whose 32-bit numbers are those that their digits mean: 0.1, and not 0.10000000149011612."""
    arrays = [array.cast("string").cast("float64") if array.type == pa.float32() else array for array in batch.columns]
    return pa.RecordBatch.from_arrays(arrays, names=batch.schema.names)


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


def _slices(batch: Any, path: str, before: int) -> Iterator[Any]:
    """Yield a batch in slices of a few megabytes; `before` rows of the file precede it."""
    size = sum(map(_decoded_bytes, batch.columns))
    if len(batch) > _BATCH_ROWS or (len(batch) > 1 and size > MAX_ROW):
        half = len(batch) // 2
        yield from _slices(batch.slice(0, half), path, before)
        yield from _slices(batch.slice(half), path, before + half)
        return
    # A character has up to four bytes.
    if size > 4 * MAX_ROW or (size > MAX_ROW and _characters(batch.to_pylist()) > MAX_ROW):
        raise row_too_long(f"{path}, row {before + 1}")
    yield batch


def _decoded_bytes(array: Any) -> int:
    """Return the size of an array. A categorical column has each text once, and also those of other rows."""
    if pa.types.is_dictionary(array.type) and array.type.value_type in (pa.string(), pa.large_string(), pa.binary()):
        return int(pc.sum(pc.binary_length(array.dictionary).take(array.indices)).as_py() or 0)
    return int(array.nbytes)


def _characters(value: Any) -> int:
    if isinstance(value, dict | list):
        return sum(map(_characters, value.values() if isinstance(value, dict) else value))
    return len(value) if isinstance(value, str | bytes) else 1
