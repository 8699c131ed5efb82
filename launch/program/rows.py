"""Writes the data that a program has in memory to a file."""

from __future__ import annotations

import hashlib
import json
import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from zoray.errors import DataError, reason
from zoray.masking import unmistakable_secrets
from zoray.run_file.no_secrets import refuse_secrets

_log = logging.getLogger(__name__)

_BATCH_ROWS = 1024

_FORMS = "Give a path, a list of dicts, a datasets.Dataset, a pandas DataFrame, an Arrow table or a Ray Dataset."


def write_rows(data: object, folder: Path, key: str) -> Path:
    """Write a data set into a folder, and return its file, which is named after the key and the content.

    Raises:
        DataError: It is no data set, is empty, or has a value that no file holds.
        ConfigError: A cell has a secret of the environment.
    """
    import pyarrow as pa

    for sentence in _unused(data):
        _log.warning("%s: %s", key, sentence)
    draft = folder / "draft"
    try:
        suffix = _write(data, draft, key)
    except pa.ArrowException as error:
        advice = "Convert that column to texts, numbers, lists or dicts, or drop it."
        raise DataError(f"The data cannot be stored: {reason(error)}.", where=key, advice=advice) from error
    with draft.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()[:16]
    return draft.replace(folder / f"{key.rpartition('.')[2]}-{digest}{suffix}")


def _unused(data: Any) -> Iterator[str]:
    """Yield a sentence for each property of a data set that its file does not keep."""
    if _is_a(data, "pandas", "DataFrame"):
        if names := [str(name) for name in data.index.names if name is not None and name not in data.columns]:
            yield f"the index ({', '.join(names)}) is not used. reset_index() makes it a column."
    elif _is_a(data, "datasets", "Dataset"):
        hidden = [name for name in data.column_names if name not in data.format["columns"]]
        if hidden and not data.format["output_all_columns"] and data.format["type"] != "custom":
            yield f"its format is not used, so {', '.join(hidden)} can be read too. remove_columns leaves a column out."


def _write(data: Any, path: Path, key: str) -> str:
    """Write a file, and return the suffix of its format."""
    import pyarrow as pa

    if isinstance(data, list | tuple):
        return _write_dicts(data, path, key)
    if _is_a(data, "datasets", "Dataset"):
        return _write_dataset(data, path, key)
    if _is_a(data, "pandas", "DataFrame"):
        return _write_frame(data, path, key)
    if _is_a(data, "ray.data", "Dataset"):
        return _write_blocks(data.materialize().iter_batches, path, key)
    if hasattr(data, "__arrow_c_stream__"):
        table = pa.table(data)
        return _write_tables([table], table.schema, path, key)
    advice = _FORMS
    if _is_a(data, "datasets", "DatasetDict"):
        advice = f"Give one of its splits, as in dataset[{next(iter(data), 'train')!r}]."
    elif isinstance(data, Iterator) or _is_a(data, "datasets", "IterableDataset"):
        advice = "Rows are stored before the run starts, so give a list: list(itertools.islice(rows, 10_000))."
    raise DataError(f"{key} is of type {type(data).__name__}, which is no data set.", where=key, advice=advice)


def _is_a(data: object, module: str, name: str) -> bool:
    """Return whether the data are of a library's class, without importing that library."""
    return module in sys.modules and isinstance(data, getattr(sys.modules[module], name))


def _write_dataset(dataset: Any, path: Path, key: str) -> str:
    """Write a Dataset with the names of its classes. Its table lacks a transform, and has JSON cells as texts."""
    features = dataset.features
    items = {name: getattr(feature, "feature", feature) for name, feature in features.items()}
    classes = [name for name, item in items.items() if _is_a(item, "datasets", "ClassLabel")]
    unformatted = dataset.with_format(None)
    if dataset.format["type"] != "custom":
        if "arrow.json" in str(features.arrow_schema) and not classes:
            return _write_dicts(unformatted, path, key)
        return _write_tables(dataset.with_format("arrow").iter(_BATCH_ROWS), features.arrow_schema, path, key)

    # A transform may rename a column of classes. One that changes their numbers leaves the names without a meaning.
    rows = [plain(row) for row in dataset]
    labels = {name: list(unformatted[name]) for name in classes}
    origins = {}
    for column in rows[0] if rows and classes else ():
        cells = [row.get(column) for row in rows]
        for name in [column] if column in features else classes:
            if repr(labels.get(name)) == repr(cells):  # True is not the class 1
                origins[column] = name
    kept = type(features)({column: features[name] for column, name in origins.items()})
    suffix = _write_dicts(rows, path, key, kept.arrow_schema.metadata if kept else None)
    if lost := [name for name in classes if suffix != ".parquet" or name not in origins.values()]:
        what = f"after the transform, the names of the ClassLabel in {', '.join(lost)} are not used"
        _log.warning("%s: %s. Give the names of the classes in task.labels.", key, what)
    return suffix


def _write_frame(frame: Any, path: Path, key: str) -> str:
    import pyarrow as pa

    if not frame.columns.is_unique:
        raise DataError("Two columns have the same name.", where=key, advice="Rename or drop one of them.")
    frame = frame.rename(columns=str)
    if any(dtype == "object" for dtype in frame.dtypes):  # its cells may be anything
        return _write_dicts(frame.astype(object).where(frame.notna(), None).to_dict("records"), path, key)
    table = pa.Table.from_pandas(frame, preserve_index=False)
    return _write_tables([table], table.schema, path, key)


def _write_blocks(iter_batches: Callable[..., Iterable[Any]], path: Path, key: str) -> str:
    """Write a Ray Dataset. Each of its blocks has a schema of its own."""
    import pyarrow as pa

    schemas = [table.schema for table in iter_batches(batch_size=None, batch_format="pyarrow") if len(table)]
    schema = pa.unify_schemas(schemas or [pa.schema([])], promote_options="permissive")
    blocks = iter_batches(batch_size=None, batch_format="pyarrow")
    tables = (pa.concat_tables([schema.empty_table(), table], promote_options="permissive") for table in blocks)
    return _write_tables(tables, schema, path, key)


def _write_tables(tables: Iterable[Any], schema: Any, path: Path, key: str) -> str:
    import pyarrow.parquet

    count = 0
    with pyarrow.parquet.ParquetWriter(path, schema) as writer:
        for table in tables:
            for name, column in zip(table.column_names, table.columns, strict=True):
                refuse_secrets(_secrets_among(column), f"{key}, column {name}")
            writer.write_table(table)
            count += len(table)
    if not count:
        raise DataError(f"{key} has no rows.", where=key, advice="Check the code that makes or filters them.")
    return ".parquet"


def _write_dicts(given: Iterable[Any], path: Path, key: str, metadata: Mapping[bytes, bytes] | None = None) -> str:
    """Write rows as Parquet with `metadata` if that gives them back as they are, and otherwise as JSON lines.

    Arrow has one type for a column. It would turn 1 into 1.0, and give each tool call the arguments of all others.
    """
    import pyarrow as pa

    rows = [plain(row) for row in given]
    for number, row in enumerate(rows, start=1):
        if not isinstance(row, dict):
            what = f"A row is of type {type(row).__name__}, and not a dict of its columns."
            raise DataError(what, where=f"{key}, row {number}", advice='Write rows as {"prompt": "..."}.')
    with suppress(pa.ArrowException, TypeError, OverflowError, UnicodeError):
        table = pa.Table.from_pylist(rows, metadata=metadata)
        cells = (row for batch in table.to_batches(_BATCH_ROWS) for row in batch.to_pylist())
        if len(table) == len(rows) and all(repr(old) == repr(new) for old, new in zip(rows, cells, strict=True)):
            return _write_tables([table], table.schema, path, key)
    with path.open("w") as file:
        secrets = [json.dumps(secret)[1:-1] for secret in unmistakable_secrets().values()]
        for number, row in enumerate(rows, start=1):
            try:
                line = json.dumps(row)
            except TypeError as error:
                what = f"A row cannot be stored: {reason(error)}."
                advice = "Convert that value to a text, a number, a list or a dict."
                raise DataError(what, where=f"{key}, row {number}", advice=advice) from error
            if any(secret in line for secret in secrets):
                refuse_secrets(row, f"{key}, row {number}")
            file.write(line + "\n")
    return ".jsonl"


def _secrets_among(column: Any) -> list[str]:
    """Return the secrets that the strings in a column of Arrow have, at any depth."""
    import pyarrow as pa
    import pyarrow.compute

    kind = column.type
    if isinstance(column, pa.ChunkedArray):
        inner = column.chunks
    elif kind in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()):
        secrets = unmistakable_secrets().values()
        return [secret for secret in secrets if pa.compute.match_substring(column, secret).true_count]
    elif kind == pa.string_view():
        inner = [column.cast(pa.large_string())]
    elif isinstance(column, pa.DictionaryArray):
        inner = [column.dictionary]
    elif isinstance(column, pa.MapArray):
        inner = [column.keys, column.items]
    elif isinstance(column, pa.StructArray):
        inner = column.flatten()
    elif isinstance(column, pa.ExtensionArray):
        inner = [column.storage]
    else:
        inner = [column.flatten()] if pa.types.is_nested(kind) and hasattr(column, "flatten") else []
    return [secret for array in inner for secret in _secrets_among(array)]


def plain(value: Any) -> Any:
    """Return a value with Python's own types in place of those of NumPy, torch and pandas."""
    if isinstance(value, Mapping):
        return {name: plain(inner) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [plain(inner) for inner in value]
    if hasattr(value, "to_pydatetime"):
        return value.to_pydatetime()
    return plain(value.tolist()) if hasattr(value, "tolist") else value
