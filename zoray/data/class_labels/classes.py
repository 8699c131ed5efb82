"""The classes of a classification with a head: which labels there are, and the number of each."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any

from zoray import stores
from zoray.compat._rules import follow_rules, versioned
from zoray.data.class_labels import class_numbering
from zoray.data.class_labels.label_counts import LabelCount, count_labels
from zoray.data.labels import integer, is_missing, label_key, no_label, spelling
from zoray.data.source import class_names, find_files
from zoray.errors import DataError, shorten
from zoray.models.heads import checkpoint_classes
from zoray.schema import ClassificationTask, RunConfig
from zoray.schema.prompt import label_text


@dataclass
class Classes:
    """The outputs of a head.

    Attributes:
        names: has the name of each class, in the order of the outputs.
        numbers: holds the class of each spelling in the training data, and of other labels that held-out data may have.
        rows: counts the training rows of each class.
        warnings: holds what the user should know about the labels.
        rules: is the run's `data_rules`.
    """

    names: list[str]
    numbers: dict[str, int]
    rows: list[int]
    warnings: list[str] = field(default_factory=list)
    rules: int = 2

    def __post_init__(self) -> None:
        follow_rules(self, self.rules)

    @property
    def count(self) -> int:
        """Return the number of classes."""
        return len(self.names)

    @property
    def id2label(self) -> dict[int, str] | None:
        """Return the names by number, or None if they are just the numbers."""
        return None if self.names == class_numbering.numerals(self.count) else dict(enumerate(self.names))

    def number(self, cell: Any, place: str) -> int:
        """Return the class of a label.

        Raises:
            DataError: there is no such class.
        """
        text = label_text(cell)
        if text in self.numbers:
            return self.numbers[text]
        key = label_key(text)
        alike = {number for label, number in self.numbers.items() if label_key(label) == key}
        if len(alike) == 1:
            return self.numbers.setdefault(text, alike.pop())
        if is_missing(key):
            raise no_label(cell, place)
        raise self._unknown(text, place)

    def _unknown(self, text: str, place: str) -> DataError:
        return DataError(
            f"The training data have no label {text!r}; they have {shorten(self.names)}.",
            where=place,
            advice="Correct the label, or remove the row.",
        )


@versioned("config.data_rules", rules_1="_data:read_classes")
def read_classes(config: RunConfig) -> Classes:
    """Return the classes of the training data, or those of a trained classifier that has their labels.

    Raises:
        DataError: labels are missing, are scores, or are all the same.
    """
    task = config.task
    assert isinstance(task, ClassificationTask)
    files = find_files(task.train, rules=config.data_rules)
    labels = count_labels(files, task, config.data_rules)
    where = f"{stores.shown(task.train)}, column {task.label_column}"
    warnings: list[str] = []
    declared = class_names(files, task.label_column)
    if task.eval:
        # Only to refuse held-out data that declare other classes.
        class_names([*files, *find_files(task.eval, held_out=True)], task.label_column)
    numbering = class_numbering.by_rules_2(labels, declared, checkpoint_classes(config), warnings)
    classes = _with_rows(numbering, labels, where, config.data_rules)
    warnings += _spelling_warnings(classes, labels) + _size_warnings(classes, labels)
    classes.warnings = [f"{where}: {text}" for text in warnings]
    return classes


def _with_rows(numbering: class_numbering.Numbering, labels: list[LabelCount], where: str, rules: int) -> Classes:
    """Return the classes with the number of rows of each, and refuse data that have only one."""
    names, numbers = numbering
    classes = Classes(names, numbers, [0] * len(names), rules=rules)
    for label in labels:
        classes.rows[numbers[label.text]] += label.rows
    if sum(map(bool, classes.rows)) == 1:
        advice = "A classifier needs rows of at least two classes. Check task.label_column."
        raise DataError(f"Every row has the label {labels[0].text}.", where=where, advice=advice)
    return classes


def _spelling_warnings(classes: Classes, labels: list[LabelCount]) -> list[str]:
    """Return the warnings of spellings that were merged into one class, and of different classes that look alike."""
    warnings = []
    spellings: dict[int, set[str]] = {}
    for label in labels:
        if integer(label_key(label.text)) is None:
            spellings.setdefault(classes.numbers[label.text], set()).add(spelling(label.text))
    if merged := [" = ".join(map(repr, sorted(texts))) for texts in spellings.values() if len(texts) > 1]:
        warnings.append(f"labels that differ only in letter case or spacing are one class: {shorten(merged)}.")
    by_letters: dict[str, list[str]] = {}
    for number in spellings:
        name = classes.names[number]
        by_letters.setdefault(re.sub(r"""[\s_.,;'"-]""", "", label_key(name)), []).append(name)
    if alike := [" and ".join(map(repr, names)) for names in by_letters.values() if len(names) > 1]:
        warnings.append(f"these look alike, but are different classes: {shorten(alike)}.")
    return warnings


def _size_warnings(classes: Classes, labels: list[LabelCount]) -> list[str]:
    """Return the warnings of empty classes, and of a column that looks like ids."""
    warnings = []
    if empty := [name for name, rows in zip(classes.names, classes.rows, strict=True) if not rows]:
        warnings.append(f"{len(empty)} of {classes.count} classes have no row: {shorten(empty)}.")
    if len(labels) > 20 and 2 * classes.rows.count(1) > sum(classes.rows):
        warnings.append(f"most rows have a class of their own ({classes.count} classes). Check task.label_column.")
    return warnings
