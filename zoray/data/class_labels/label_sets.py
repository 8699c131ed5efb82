"""Cells with several labels: how they are split, and how they are told from names that contain a comma."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any, NamedTuple

from zoray.data.cells import as_text, as_texts
from zoray.data.labels import label_key
from zoray.errors import DataError
from zoray.schema.prompt import label_text

SEPARATORS = "#|;,\n\t\uff0c\uff1b\u3001"
_ALSO_IN_NAMES = "+/& "
"""Characters that join labels less often than they are part of one: `HIV/AIDS`."""

_CHOICES = re.compile(r"""\{["']choices["']:\s*(\[.*\])\}""")
"""How Label Studio writes several labels."""


class Evidence(NamedTuple):
    """A cell that seems to hold several labels. `separator` is None for a list."""

    cell: str
    separator: str | None
    is_sure: bool

    @property
    def advice(self) -> str:
        """Return the keys that settle it."""
        key = f"label_separator to {self.separator!r}" if self.separator else "multi_label to true"
        if self.separator in ("\n", "\t"):
            key = key.replace("'", '"')  # only there does YAML have escapes
        return f"Set task.{key} if it does, or task.multi_label to false if each cell is one class."


def split_labels(cell: Any, separator: str | None, place: str) -> list[str]:
    """Return the labels of a cell, of which an empty one has none.

    Raises:
        DataError: It is null, or has something other than names and numbers.
    """
    items = _as_list(cell)
    if isinstance(items, str):
        items = _parts(items, separator) if separator else [items]
    if not isinstance(items, list) or not all(isinstance(item, str) for item in items):
        what = f"The cell is {'null' if cell is None else repr(cell):.60}; it must be a list of names or numbers."
        raise DataError(what, where=place, advice='Write ["a", "b"], or [] if no label applies. Or remove the row.')
    return [label_text(item) for item in items if item.strip()]


def as_flags(labels: list[str]) -> list[bool] | None:
    """Return the values of a vector of 0 and 1 with a place for each class, if the labels can be one."""
    keys = [label_key(label) for label in labels]
    if len(keys) < 2 or not {"0", "1", "false", "true"}.issuperset(keys):
        return None
    return [key in ("1", "true") for key in keys]


def several_labels(cells: Collection[str]) -> Evidence | None:
    """Return the best evidence that the different cells of a column hold several labels."""
    values = {cell: _as_list(cell) for cell in cells}
    lists = {cell: value for cell, value in values.items() if isinstance(value, list)}
    texts = [cell for cell in cells if cell not in lists] + [item for items in lists.values() for item in items]
    clues = [_joined_by(separator, texts) for separator in SEPARATORS + _ALSO_IN_NAMES]
    clues += [Evidence(cell, None, True) for cell, items in lists.items() if len(items) != 1]
    return max(filter(None, clues), key=lambda clue: clue.is_sure, default=None)


def _joined_by(separator: str, cells: list[str]) -> Evidence | None:
    parts = {cell: [label_key(part) for part in _parts(cell, separator)] for cell in cells}
    joined = {cell: keys for cell, keys in parts.items() if len(keys) > 1}
    if all(re.fullmatch(r"[-+]?\d+,\d+", cell.strip()) for cell in joined):
        return None  # there are none, or they may have decimal commas
    alone = {keys[0] for keys in parts.values() if len(keys) == 1}
    if separator in _ALSO_IN_NAMES:
        return next((Evidence(cell, separator, False) for cell, keys in joined.items() if alone >= set(keys)), None)
    # A label may stand anywhere in a cell. The second part of `Portland, OR` or `sports|golf` never comes first.
    leading = {keys[0] for keys in parts.values() if keys}
    mixed = [cell for cell, keys in joined.items() if not leading.isdisjoint(keys[1:])]
    if mixed:
        return Evidence(mixed[0], separator, 2 * len(mixed) >= len(joined))
    all_keys = [key for keys in set(map(tuple, parts.values())) for key in keys]
    return Evidence(next(iter(joined)), separator, False) if len(set(all_keys)) < len(all_keys) else None


def _as_list(cell: Any) -> Any:
    if isinstance(cell, str | dict) and (choices := _CHOICES.fullmatch(str(cell))):
        cell = choices[1]
    return as_texts(as_text(cell))


def _parts(cell: str, separator: str) -> list[str]:
    cell = cell.strip()
    if cell[:1] + cell[-1:] in ("[]", "{}") and cell.count(cell[0]) == 1:
        cell = cell[1:-1]  # a list without quotes, as databases write it
    return [part for part in cell.split(separator) if part.strip()]
