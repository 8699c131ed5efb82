"""Rows and their forms under `data_rules: 4`. Functions take the parameters of those that they stand in for.

The names of the columns decide a form, whatever speaks against it. Empty rows are skipped, also with an environment.
Any number of examples is shuffled by a table.
"""

from __future__ import annotations

from zoray._core.config.column_forms import TaskKeys
from zoray._core.config.evidence import Sample
from zoray._core.data.readers.columns import Cells


def all_cells(sample: Sample, rules: int) -> Cells:
    """Return the first cells of all columns, also of those with tokens."""
    return sample.cells


def as_suggested(keys: TaskKeys, *_: object) -> TaskKeys:
    """Return the keys that the names of the columns suggest."""
    return keys


def accept(*_: object) -> None:
    """Take any labels for classes."""


def always(*_: object) -> bool:
    """Return True."""
    return True


def never(*_: object) -> bool:
    """Return False."""
    return False
