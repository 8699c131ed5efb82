"""When two cells are the same label, and which cells are no label."""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal
from functools import lru_cache
from typing import Any

from zoray.data.cells import as_texts, sole_item
from zoray.errors import DataError, shorten
from zoray.schema.prompt import label_text
from zoray.schema.tasks.supervised import LabelWordsTask

MISSING = frozenset({"", "na", "n/a", "n.a.", "nan", "null", "<na>", "<null>", "(null)", "\\n", "undefined"})
"""Keys of what pandas, R, databases and people write for a missing value."""

UNLABELED = "Published test splits hide their labels like this. Use a split with labels, or remove such rows."
"""Advice for a label of -1, or an empty answer."""

_SPREADSHEET_ERROR = re.compile(r"#(n/a|na|nv|(div/0|value|ref|num|null|spill|calc)!|name\?)")
_NUMBER = re.compile(r"[-+]?(\d{1,30}(\.\d{0,30})?|\.\d{1,30})(e[-+]\d{1,2})?", re.ASCII)
"""Pattern of a number. The exponent needs its sign, as programs write it: `1E1` may be a code."""

_DECIMAL_COMMA = re.compile(r"[-+]?(\d+,\d{1,2}|\d+,\d{4,}|0,\d+)", re.ASCII)
_INVISIBLE = dict.fromkeys(map(ord, "\ufeff\u200b\u200e\u200f\u2060\xad"))


def spelling(label: Any) -> str:
    """Return a label as the name of a class: composed (NFC), without invisible characters and spaces around it."""
    return label_text(unicodedata.normalize("NFC", str(label)).translate(_INVISIBLE))


@lru_cache(maxsize=1 << 16)
def label_key(text: str) -> str:
    """Return what all spellings of a label have in common.

    `Positive` is `positive`, and `1.00`, `+1` and `01` are `1`.
    """
    key = " ".join(unicodedata.normalize("NFKC", spelling(text)).casefold().split())
    number = key.replace("\u2212", "-")
    if _DECIMAL_COMMA.fullmatch(number):
        number = number.replace(",", ".")
    if not _NUMBER.fullmatch(number):
        return key
    value = Decimal(number)
    return str(int(value)) if value == value.to_integral_value() else f"{value:f}".rstrip("0")


def integer(key: str) -> int | None:
    """Return the value of a key that is a whole number."""
    return int(key) if re.fullmatch(r"-?\d{1,200}", key, re.ASCII) else None


def is_score(key: str) -> bool:
    """Return whether a key is a number that is not whole."""
    return bool(re.fullmatch(r"-?(\d+\.\d+|\d+(\.\d+)?%|inf)", key, re.ASCII))


def is_missing(key: str) -> bool:
    """Return whether a key stands for a missing value."""
    return key in MISSING or bool(_SPREADSHEET_ERROR.fullmatch(key))


def find_label(cell: Any, labels: tuple[str, ...]) -> str | None:
    """Return the one of `labels` that has the cell's spelling, or else the only one that has its key."""
    return None if cell is None else _find(str(cell), labels)


@lru_cache(maxsize=1 << 12)
def _find(text: str, labels: tuple[str, ...]) -> str | None:
    label = label_text(text)
    if label in labels:
        return label
    alike = [label for label in labels if label_key(label) == label_key(text)]
    if not alike and (item := sole_item(text)) != text:
        return _find(item, labels)
    return alike[0] if len(alike) == 1 else None


def number_of_label(task: LabelWordsTask, cells: dict[str, Any], place: str) -> int:
    """Return the index of a row's label among the labels that have a word.

    Raises:
        DataError: It has none.
    """
    cell = cells[task.label_column]
    known = tuple(task.label_words)
    label = find_label(cell, known)
    if label is not None:
        return known.index(label)
    where = f"{place}, column {task.label_column}"
    if cell is None or is_missing(label_key(str(cell))):
        raise no_label(cell, where)
    cell = sole_item(cell)
    if isinstance(as_texts(cell), list):
        advice = "For any number of labels, leave out task.prompt and task.label_words: a head learns them."
        raise DataError(f"The cell is {cell!r:.60}, and label words need one label.", where=where, advice=advice)
    origin = f"with the template {task.template} " if task.template else ""
    what = f"The label {label_text(cell)!r} has no word; {origin}there are words for {shorten(list(known))}."
    advice = "Give it one in task.label_words, or remove the row."
    if all((integer(label) is None) != (integer(label_text(cell)) is None) for label in known):
        advice = f"Write task.label_words with the labels as the data spell them. It is now {task.label_words!r:.200}."
    if label_text(cell) == "-1":
        advice = f"{UNLABELED} If -1 is a class, give all labels their words in task.label_words."
    raise DataError(what, where=where, advice=advice)


def no_label(cell: Any, where: str) -> DataError:
    """Return the error for a cell that stands for a missing value."""
    return DataError(
        f"The row has no label: the cell is {'null' if cell is None else repr(cell)}.",
        where=where,
        advice="Give the row a label, or remove it. If this is the name of a class, rename the class.",
    )
