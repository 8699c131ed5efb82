"""Lists and objects in the cells of a chat, which a file may hold as values or as JSON text."""

from __future__ import annotations

import ast
import json
from typing import Any

from zoray.errors import DataError


def chat_error(what: str, place: str, advice: str = "See docs/chats.md for the forms of chats.") -> DataError:
    """Return the error for a malformed chat."""
    return DataError(what, where=place, advice=advice)


def parse_json(text: str, name: str, place: str) -> Any:
    """Parse JSON, or a Python literal, as pandas writes into CSV files. `name` and `place` are for errors."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        try:
            return ast.literal_eval(text.strip())
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            advice = "Correct it, or write the data as JSONL or Parquet, with lists."
            near = text[max(0, getattr(error, "pos", 0) - 30) :][:60]
            raise chat_error(f"The text of the {name} is not JSON, at {near!r}: {error}.", place, advice) from error


def as_list(value: Any, name: str, place: str) -> list[Any]:
    """Make a list from a list, its JSON text, or its only element."""
    if isinstance(value, str):
        value = parse_json(value, name, place)
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def as_object(value: Any, name: str, place: str) -> dict[str, Any]:
    """Make a dict from a dict or its JSON text.

    Only the text keeps nulls: Arrow adds one for every key of other rows.
    """
    value = parse_json(value, name, place) if isinstance(value, str) else _without_nulls(value)
    if not isinstance(value, dict):
        raise chat_error(f"The {name} must be an object, and not {excerpt(value)}.", place, 'Write {"key": value}.')
    return value


def excerpt(value: Any) -> str:
    """Return the start of a value's JSON, for an error."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= 60 else text[:57] + "..."


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_nulls(inner) for name, inner in value.items() if inner is not None}
    if isinstance(value, list):
        return [_without_nulls(inner) for inner in value]
    return value
