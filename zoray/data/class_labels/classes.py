"""The classes of a classification with a head: which labels there are, and the number of each."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any

from zoray.data import DataConfig
from zoray.data.class_labels import class_numbering
from zoray.data.class_labels.label_counts import LabelCount, count_labels, label_set_of, vector_width
from zoray.data.class_labels.label_sets import several_labels
from zoray.data.forms import files_by_form
from zoray.data.labels import integer, is_missing, label_key, no_label, spelling
from zoray.data.oddities import accepts
from zoray.data.source import class_names, find_files
from zoray.errors import DataError, shorten
from zoray.model.weights.heads import checkpoint_classes
from zoray.schema.prompt import label_text
from zoray.schema.section import named
from zoray.schema.tasks.supervised import ClassificationTask
from zoray.system import files as stores


@dataclass
class Classes:
    """The outputs of a head.

    Attributes:
        names: Name of each class, in the order of the outputs.
        numbers: Class of each spelling in the training data, and of other labels that held-out data may have.
        rows: Number of training rows of each class.
        warnings: What the user should know about the labels.
        vectors: Whether each cell has a 0 or 1 for every class.
    """

    names: list[str]
    numbers: dict[str, int]
    rows: list[int]
    warnings: list[str] = field(default_factory=list, compare=False)
    vectors: bool = False

    @property
    def count(self) -> int:
        return len(self.names)

    @property
    def id2label(self) -> dict[int, str] | None:
        """Return the names by number, or None if they are just the numbers."""
        return None if self.names == class_numbering.numerals(self.count) else dict(enumerate(self.names))

    def number(self, cell: Any, place: str) -> int:
        """Return the class of a label.

        Raises:
            DataError: There is no such class.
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

    def of_cell(self, cell: Any, task: ClassificationTask, place: str) -> list[int]:
        """Return the class of a row, or with `task.multi_label` all of its classes. Raises as `number` does."""
        if not task.multi_label:
            return [self.number(cell, place)]
        labels = label_set_of(cell, task, self.count if self.vectors else None, place)
        return sorted({self.number(label, place) for label in labels})

    def _unknown(self, text: str, place: str) -> DataError:
        return DataError(
            f"The training data have no label {text!r}; they have {shorten(self.names)}.",
            where=place,
            advice="Write one of these, add training rows with this label, or remove the row.",
        )


def read_classes(config: DataConfig) -> Classes:
    """Return `task.labels`, the classes of the training data, or those of a trained classifier that has their labels.

    Raises:
        DataError: Labels are missing, are scores, or are all the same.
    """
    task = config.task
    assert isinstance(task, ClassificationTask)
    files = find_files(task.train)
    labels = count_labels(files, task)
    where = f"{named(task.train)}, column {task.label_column}"
    warnings: list[str] = []
    declared = _declared(task, files)
    if task.eval:
        # Only to refuse held-out data that declare other classes.
        held_out = find_files(task.eval, held_out=True)
        _declared(task, [*files, *held_out])
    if task.labels:
        labels = [label for label in labels if label.text or not task.multi_label]
        numbering = class_numbering.from_run_file(labels, declared, task.labels)
        classes = _counted(numbering, labels)
        classes.vectors = bool(task.multi_label and vector_width(files, task))
        return classes
    trained = checkpoint_classes(config.model_keys)
    width = None
    if task.multi_label:
        labels = _without_empty(labels, where, warnings)
        if width := vector_width(files, task):
            trained = trained if trained and len(trained) == width else None
            declared = trained or class_numbering.numerals(width)
    if not declared:
        _check_single_labels(config, labels, trained or [], warnings)
    takes_any = accepts(config, "model_classes") or bool(width)
    numbering = class_numbering.number_classes(labels, declared, trained, warnings, takes_any)
    classes = with_rows(numbering, labels, where)
    classes.vectors = width is not None
    warnings += _spelling_warnings(classes, labels) + _size_warnings(classes, labels)
    classes.warnings = [f"{where}: {text}" for text in warnings]
    return classes


def _declared(task: ClassificationTask, files: list[stores.File]) -> list[str] | None:
    """Return the names that the files give to the numbers of the classes, if they do."""
    parts = files_by_form(task, files)
    declared = [names for form, of_form in parts if (names := class_names(of_form, form.label_column))]
    for names in declared:
        if names != declared[0]:
            what = f"One file numbers the classes as {shorten(names)}, and another as {shorten(declared[0])}."
            raise DataError(what, where=named(task.train), advice="Give all files the same ClassLabel.")
    return declared[0] if declared else None


def _without_empty(labels: list[LabelCount], where: str, warnings: list[str]) -> list[LabelCount]:
    """Return the labels of a multi-label task without the count of rows that have none, which becomes a warning."""
    if rows := sum(label.rows for label in labels if not label.text):
        warnings.append(
            f"rows without a label: {rows:,}. They teach that no class applies; remove any that are unrated."
        )
    labels = [label for label in labels if label.text]
    if not labels:
        raise DataError("No row has a label.", where=where, advice="Name a column of classes in task.label_column.")
    return labels


def _check_single_labels(config: DataConfig, labels: list[LabelCount], trained: list[str], warnings: list[str]) -> None:
    """Refuse a class that is clearly several labels, and warn of one that may be."""
    task = config.task
    assert isinstance(task, ClassificationTask)
    places = {label.text: label.place for label in labels}
    evidence = None if task.multi_label is False else several_labels(places)
    if evidence is None or evidence.cell in trained or (task.label_separator and not evidence.is_sure):
        return
    what = f"{evidence.cell!r:.80} seems to hold several labels"
    if task.multi_label:
        warnings.append(f"{what}, and is one class. Write lists, or put task.label_separator between all labels.")
    elif evidence.is_sure:
        raise DataError(f"The cell {what}.", where=places.get(evidence.cell), advice=evidence.advice)
    else:
        warnings.append(f"{what}, and is one class. {evidence.advice}")


def with_rows(numbering: class_numbering.Numbering, labels: list[LabelCount], where: str) -> Classes:
    """Return the classes with the number of rows of each, and refuse data that have only one."""
    classes = _counted(numbering, labels)
    if sum(map(bool, classes.rows)) == 1:
        advice = "A classifier needs rows of at least two classes. Add some, or name another task.label_column."
        raise DataError(f"Every row has the label {labels[0].text}.", where=where, advice=advice)
    return classes


def _counted(numbering: class_numbering.Numbering, labels: list[LabelCount]) -> Classes:
    """Return the classes with the number of rows of each."""
    names, numbers = numbering
    classes = Classes(names, numbers, [0] * len(names))
    for label in labels:
        classes.rows[numbers[label.text]] += label.rows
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
