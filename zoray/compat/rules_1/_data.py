"""Rows, prompts and labels under `data_rules: 1`. Functions take the parameters of those that they stand in for.

Files are JSONL, JSON, CSV, TSV or Parquet, with the header in the first line, and have no limits. Each spelling of a
label is a class, in alphabetical order, also for a trained classifier. Whole numbers are the numbers of classes. A chat
is trained on its last message alone, and no other column is read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any

from zoray._core.data import DataConfig
from zoray._core.data.class_labels.class_numbering import Numbering, class_positions, not_a_class_number, numerals
from zoray._core.data.class_labels.classes import Classes, with_rows
from zoray._core.data.class_labels.label_counts import MAX_CLASSES, LabelCount, count_labels
from zoray._core.data.source import Row
from zoray._core.schema.prompt import ENVIRONMENT, fill_template, label_text
from zoray._core.schema.section import Paths, listed, named
from zoray._core.schema.tasks.base import CellKind
from zoray._core.schema.tasks.supervised import ClassificationTask
from zoray._core.system.files import File
from zoray.compat.rules_1 import reader
from zoray.errors import ConfigError


def find_files(path: Paths, **_: object) -> list[File]:
    """Return the files of a data set, without regard to splits."""
    return [file for element in listed(path) for file in reader.find_files(element)]


def read_rows(files: list[File], columns: Mapping[str, CellKind], others: bool = False, **_: object) -> Iterator[Row]:
    """Yield the rows of all files, without warnings."""
    yield from reader.read_rows(files, columns, others)


def render(prompt: str, cells: Mapping[str, Any], place: str, rules: int) -> str:
    """Fill in a prompt. Lists and objects are written as Python writes them."""
    return str(fill_template(_template(prompt), prompt, cells, place))


@cache
def _template(text: str) -> Callable[..., str]:
    return ENVIRONMENT.from_string(text).render


def whole_text(text: str, max_length: int, rules: int) -> str:
    """Return the text unclipped: only the tokenizer truncates it."""
    return text


def served_tokens(tokenizer: Any, text: str, rules: int) -> list[int]:
    """Return the tokens of a prompt, with all that the tokenizer adds."""
    return list(tokenizer(text, verbose=False)["input_ids"])


def find_label(cell: Any, labels: tuple[str, ...], rules: int) -> str | None:
    """Return the label with exactly the cell's spelling, or None."""
    label = label_text(cell)
    return label if label in labels else None


def too_many_labels(labels: int, rules: int) -> bool:
    """Accept any number of labels."""
    return False


def read_classes(config: DataConfig) -> Classes:
    """Return the classes of the training data, whatever the files or the checkpoint declare."""
    task = config.task
    assert isinstance(task, ClassificationTask)
    if task.labels:
        raise ConfigError("data_rules 1 has no task.labels.", where="task.labels", advice="Leave data_rules out.")
    labels = count_labels(find_files(task.train), task, rules=1)
    return with_rows(by_rules_1(labels), labels, f"{named(task.train)}, column {task.label_column}", rules=1)


def by_rules_1(labels: list[LabelCount]) -> Numbering:
    """Take integers for the numbers of the classes, and number all other labels in alphabetical order."""
    for label in labels:
        if label.text.removeprefix("-").isdecimal() and not 0 <= int(label.text) < MAX_CLASSES:
            raise not_a_class_number(label)
    names = sorted(label.text for label in labels)
    if all(name.isdecimal() and str(int(name)) == name for name in names):
        names = numerals(max(1, *map(int, names)) + 1)
    return Numbering(names, class_positions(names))
