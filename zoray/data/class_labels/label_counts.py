"""Counts the rows of each label in the training data. That reads all rows, so each machine caches the result."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass
from pathlib import Path

from zoray import stores
from zoray.compat._rules import versioned
from zoray.data.source import read_rows
from zoray.errors import DataError
from zoray.schema import ClassificationTask
from zoray.schema.prompt import label_text

MAX_CLASSES = 1 << 16

_CACHE_VERSION = 1
"""Increase it whenever the same files give other counts, so that machines do not reuse cached ones."""


@dataclass
class LabelCount:
    """A label as the data spell it, the number of its rows, and the place of the first."""

    text: str
    rows: int
    place: str


def count_labels(files: list[stores.File], task: ClassificationTask, rules: int) -> list[LabelCount]:
    """Return the labels of some files, in the order of their first rows.

    Raises:
        DataError: the files cannot be read or have too many labels, or the cache cannot be written.
    """
    key = hashlib.sha256(json.dumps([_CACHE_VERSION, files, task.columns, rules]).encode()).hexdigest()[:32]
    cached = stores.cache_root() / "labels" / f"{key}.json"
    if cached.exists():
        return [LabelCount(**label) for label in json.loads(cached.read_text())]
    counts: dict[str, LabelCount] = {}
    # All of the task's columns are asked for, because they decide which sheet of a workbook is read.
    for cells, place in read_rows(files, task.columns, rules=rules):
        text = label_text(cells[task.label_column])
        if text not in counts:
            counts[text] = LabelCount(text, 0, f"{place}, column {task.label_column}")
            if _too_many(len(counts), rules):
                what = f"There are more than {MAX_CLASSES:,} different labels."
                raise DataError(what, where=counts[text].place, advice="Check task.label_column.")
        counts[text].rows += 1
    _write_cache(cached, json.dumps([asdict(label) for label in counts.values()]))
    return list(counts.values())


@versioned("rules", rules_1="_data:too_many_labels")
def _too_many(labels: int, rules: int) -> bool:
    return labels > MAX_CLASSES


def _write_cache(path: Path, text: str) -> None:
    try:
        with stores.new_files(str(path.parent)) as folder:
            (folder / path.name).write_text(text)
    except OSError as error:
        advice = "Set ZORAY_CACHE to a folder with room."
        raise DataError(f"The labels cannot be cached: {error}.", where=str(path.parent), advice=advice) from error
