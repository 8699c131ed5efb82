"""Values that a spreadsheet, pandas or a JSON writer typed differently than their owner would."""

from __future__ import annotations

import ast
import datetime
import json
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

_QUOTED = r"""'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+["]"""
_ITEM = re.compile(rf"{_QUOTED}|-?\d++\.?+\d*+|[Tt]rue|[Ff]alse")
_LIST = re.compile(rf"\[\s*+(?:(?:{_ITEM.pattern})(?:[,\s]++|(?=\])))*+\]|[({{]\s*+(?:(?:{_QUOTED})[,\s]*+)*+[)}}]")
"""A list of JSON or Python, an array of NumPy (without commas), or a tuple or a set of texts."""


def as_text(cell: Any) -> Any:
    """Return the text of a number, a truth value, a date or UTF-8 bytes. Any other cell stays as it is."""
    if isinstance(cell, bool):
        return str(cell).lower()
    if isinstance(cell, int | float | Decimal | datetime.date | datetime.time):
        return str(cell)
    if isinstance(cell, bytes):
        with suppress(UnicodeDecodeError):
            return cell.decode()
    return cell


def as_texts(cell: Any) -> Any:
    """Return a list, or one that was written as text, with `as_text` items. Any other cell stays as it is."""
    if isinstance(cell, list):
        return [as_text(item) for item in cell]
    if isinstance(cell, str) and _LIST.fullmatch(cell.strip()):
        with suppress(SyntaxError, ValueError):  # a wrong escape
            return [_unquoted(item) for item in _ITEM.findall(cell)]
    return cell


def sole_item(cell: Any) -> Any:
    """Return the item of a list of one. Any other cell stays as it is."""
    items = as_texts(cell)
    return items[0] if isinstance(items, list) and len(items) == 1 else cell


def is_blank(cell: Any) -> bool:
    """Return whether a cell is null, or white space at most."""
    return cell is None or (isinstance(cell, str) and (not cell or cell.isspace()))


def _unquoted(item: str) -> str:
    if item[0] not in "'\"":
        return item
    if "\\" not in item:
        return item[1:-1]
    with suppress(ValueError):
        return str(json.loads(item))
    return str(ast.literal_eval(item))
