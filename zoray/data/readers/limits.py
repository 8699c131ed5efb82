"""Limits on data files, far above those of real data. They bound the memory and time that one row can take."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zoray.errors import DataError

MAX_ROW = 8_000_000
"""Maximum number of characters in a row. A tokenizer needs about 120 bytes for each."""

MAX_DEPTH = 100
"""Maximum nesting depth of the lists and objects in a row."""

MAX_RATIO = 200
"""Bytes that one compressed byte may expand to, on average. Text has 3 to 10."""

RATIO_FREE_BYTES = 64_000_000
"""Size in bytes up to which a file may expand by any ratio."""


def row_too_long(where: str) -> DataError:
    """Return the error for a row beyond MAX_ROW."""
    advice = "Split it into several rows. A .txt file may have any length."
    return DataError(f"The row has more than {MAX_ROW:,} characters.", where=where, advice=advice)


def row_too_deep(where: str) -> DataError:
    """Return the error for a row beyond MAX_DEPTH."""
    advice = "Keep only the columns that the task reads."
    return DataError(f"The row is nested more than {MAX_DEPTH} levels deep.", where=where, advice=advice)


def check_expansion(compressed: int, decompressed: int, path: str) -> None:
    """Refuse a decompression bomb; sizes are in bytes."""
    if decompressed > max(RATIO_FREE_BYTES, MAX_RATIO * compressed):
        raise expands_too_much(path)


def most_repeated(stored: int) -> int:
    """Return the bytes that a column of Parquet may decode to. Real data repeat long texts, such as a system prompt."""
    return max(4_000_000_000, 10_000 * stored)


def expands_too_much(path: str) -> DataError:
    """Return the error for a decompression bomb."""
    advice = "Real data do not. If you trust the file, write its rows uncompressed, as JSONL or CSV."
    return DataError(f"The file expands to more than {MAX_RATIO} times its size.", where=path, advice=advice)


def check_depth(value: Any, place: Callable[[], str]) -> None:
    """Refuse a row beyond MAX_DEPTH."""
    level = [value]
    for _ in range(MAX_DEPTH):
        inner = (item for outer in level for item in (outer.values() if isinstance(outer, dict) else outer))
        level = [item for item in inner if isinstance(item, dict | list)]
        if not level:
            return
    raise row_too_deep(place())
