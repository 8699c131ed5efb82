"""Recognizes labels by their values: the column that has them, and cells that hold several."""

from __future__ import annotations

import logging
import re
from collections import Counter
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from zoray._core.config.column_forms import TaskKeys, identifier
from zoray._core.data.cells import as_text, as_texts, is_blank
from zoray._core.data.class_labels.label_sets import SEPARATORS, several_labels
from zoray._core.data.forms import files_by_form
from zoray._core.data.labels import is_score, label_key
from zoray._core.data.source import find_files, read_rows
from zoray._core.files import File
from zoray._core.schema import ClassificationTask, RunConfig
from zoray._core.versions import versioned
from zoray.errors import ConfigError, shorten

_log = logging.getLogger(__name__)

_ROWS = 20_000
_CHARACTERS = 20_000_000
"""Most rows and characters that are read. Both are large, because files are often sorted by their labels."""

_LONGEST_LABEL = 60
_LONGEST_MEAN_TEXT = 2000

_OF_LABELS = re.compile(
    r"(.*_)?(label|class|classe|target|category|categorie|topic|tag|genre|emotion|sentiment|intent|polarity|rating|star"
    r"|stance|verdict|outcome|spam|toxic|gold|y)s?(_(name|text|id))?|is_.*"
)
_OF_ORIGIN = re.compile(
    r"|unnamed.*|(.*_)?(id|idx|index|source|src|url|domain|lang|language|split|subset|dataset|dump|license|version|file"
    r"|filename|path|page|chapter|title|author|user|date|time|timestamp|year|count|length|meta|metadata)"
)
"""Names of metadata columns. They have few values too, and are rarely meant to be learned."""

_DATE = re.compile(r"\d{1,4}[-./]\d\d?[-./]\d{1,4}")
_SEPARATOR = re.compile(f"[{SEPARATORS}]")


@dataclass
class _Column:
    """The labels that a column would have, with their counts."""

    counts: Counter[str] = field(default_factory=Counter)
    is_possible: bool = True

    def add(self, cell: Any) -> None:
        if not self.is_possible or is_blank(cell):
            return
        items = as_texts(as_text(cell))
        for item in items if isinstance(items, list) else [items]:
            if not isinstance(item, str) or _DATE.match(item):
                self.is_possible = False
                return
            for part in _SEPARATOR.split(item):
                if len(part) > _LONGEST_LABEL or is_score(label_key(part)):
                    self.is_possible = False
                    return
                self.counts[label_key(part)] += 1

    def has_labels(self, is_named_so: bool, is_complete: bool) -> bool:
        values = len(self.counts)
        repeat = 2 * values <= self.counts.total()
        if not self.is_possible or not values:
            return False
        if is_named_so:
            return (values > 1 or not is_complete) and (repeat or values <= 20)
        return repeat and 1 < values <= 200


@versioned("rules", rules_2="_tables:unchecked")
def find_label_column(files: list[File], names: list[str], rules: int) -> str | None:
    """Return which of the named columns holds labels, if any does. Warn of doubtful ones.

    Raises:
        ConfigError: Several columns do.
    """
    columns = {name: _Column() for name in names}
    rows = characters = 0
    for cells, _ in islice(read_rows(files, {}, others=True), _ROWS):
        rows += 1
        characters += sum(len(cell) for cell in cells.values() if isinstance(cell, str))
        for name, column in columns.items():
            column.add(cells.get(name))
        if characters > _CHARACTERS:
            break
    is_complete = rows < _ROWS and characters <= _CHARACTERS
    named = [name for name in names if _OF_LABELS.fullmatch(identifier(name).lower())]
    possible = [name for name in names if columns[name].has_labels(name in named, is_complete)]
    likely = [name for name in possible if name in named]
    if not likely and characters <= rows * _LONGEST_MEAN_TEXT:
        likely = [name for name in possible if not _OF_ORIGIN.fullmatch(identifier(name).lower())]

    def described(names: list[str]) -> str:
        return "; ".join(f"{name} ({shorten(list(columns[name].counts)[:3])})" for name in names)

    advice = "Name the one to learn in task.label_column, or set task.kind to causal_lm to learn the text itself."
    flags = [name for name in possible if columns[name].counts.keys() <= {"0", "1", "true", "false"}]
    if len(flags) > 1 and likely and likely[0] in flags:
        likely = flags  # a column for each class
        advice += " To learn them all, write each row's labels as a list in one column."
    if len(likely) > 1:
        raise ConfigError(f"Several columns look like labels: {described(likely)}.", where=files[0].path, advice=advice)
    if likely:
        _log.warning("%s looks like labels. To learn the text itself, set task.kind to causal_lm", described(likely))
    elif doubtful := possible or named:
        _log.warning("this looks like labels, and is not learned: %s. %s", shorten(doubtful), advice)
    return identifier(likely[0]) if likely else None


@versioned("config.data_rules", rules_2="_tables:unchecked")
def multi_label_keys(config: RunConfig) -> TaskKeys | None:
    """Return the keys for cells with several labels, if the first rows clearly have such."""
    task = config.task
    assert isinstance(task, ClassificationTask)
    cells: dict[str, None] = {}
    for form, files in files_by_form(task, find_files(task.train)):
        rows = read_rows(files, dict.fromkeys(form.columns, "value"))
        cells |= dict.fromkeys(str(row[form.label_column]) for row, _ in islice(rows, _ROWS))
    evidence = several_labels(cells)
    if evidence is None or not evidence.is_sure:
        return None
    return {"multi_label": True} | ({"label_separator": evidence.separator} if evidence.separator else {})
