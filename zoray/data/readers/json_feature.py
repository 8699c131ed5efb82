"""The feature `Json` of the library `datasets`, whose values Parquet and Arrow files hold as JSON text."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pyarrow as pa

from zoray.data.readers.columnar import schema_of
from zoray.data.readers.columns import Cells

_READ_AS_TEXT = ("arguments", "parameters", "tools", "functions", "documents", "chat_template_kwargs")
"""Parts of a chat whose objects lose their nulls, and whose JSON text keeps them."""


def with_json_values(rows: Iterator[Cells], path: str) -> Iterator[Cells]:
    """Return the rows of a Parquet or Arrow file as `datasets` gives them, with values in place of JSON text."""
    types = {field.name: field.type for field in schema_of(path) if "arrow.json" in str(field.type)}
    if not types:
        return rows
    return (row | {name: _decoded(row[name], types[name], name) for name in types if name in row} for row in rows)


def _decoded(value: Any, kind: Any, name: str) -> Any:
    if isinstance(value, dict) and pa.types.is_struct(kind):
        return {key: _decoded(inner, kind.field(key).type, key) for key, inner in value.items()}
    if isinstance(value, list) and hasattr(kind, "value_type"):
        return [_decoded(inner, kind.value_type, name) for inner in value]
    if isinstance(value, str) and "arrow.json" in str(kind):
        with suppress(ValueError):  # other writers do not check their texts
            decoded = json.loads(value)
            return value if name in _READ_AS_TEXT and decoded is not None and "null" in value else decoded
    return value
