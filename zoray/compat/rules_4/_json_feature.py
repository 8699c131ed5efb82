"""Parquet and Arrow files under `data_rules: 4`. Cells of the feature `Json` are texts."""

from __future__ import annotations

from collections.abc import Iterator

from zoray._core.data.readers.columns import Cells


def as_texts(rows: Iterator[Cells], path: str, rules: int) -> Iterator[Cells]:
    """Return the rows as they are."""
    return rows
