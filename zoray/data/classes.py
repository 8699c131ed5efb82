"""The classes of a classification with a head: which labels there are, and the number of each."""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray import stores
from zoray.data.labels import find_label, integer, is_missing, is_score, label_key, no_label, spelling
from zoray.data.source import Row, class_names, find_files, read_rows
from zoray.data.tokens import Example, chunks, clipped
from zoray.errors import DataError, shorten
from zoray.models.heads import checkpoint_classes
from zoray.schema import ClassificationTask, RunConfig
from zoray.schema.prompt import label_text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MAX_CLASSES = 1 << 16

_FORMAT = 1
"""Raised whenever the same files give another count, so that machines do not keep old ones."""

_DOUBTFUL = ("none", "nil", "?", "-", "--", ".", "missing")
"""Keys that are a missing value among numbers, and may be a class among names."""


@dataclass
class Classes:
    """The outputs of a head.

    Attributes:
        names: of each class, in the order of the outputs.
        numbers: the class of each spelling in the training data, and of other labels that held-out data may have.
        rows: training rows of each class.
        warnings: what the user should know about the labels.
        rules: the run's `data_rules`.
    """

    names: list[str]
    numbers: dict[str, int]
    rows: list[int]
    warnings: list[str] = field(default_factory=list)
    rules: int = 2

    @property
    def count(self) -> int:
        """The number of classes."""
        return len(self.names)

    @property
    def id2label(self) -> dict[int, str] | None:
        """The names by number; None if they are just the numbers."""
        return None if self.names == _numerals(self.count) else dict(enumerate(self.names))

    def number(self, cell: Any, place: str) -> int:
        """The class of a label.

        Raises:
            DataError: there is no such class.
        """
        text = label_text(cell)
        if text in self.numbers:
            return self.numbers[text]
        if self.rules > 1:
            key = label_key(text)
            alike = {number for label, number in self.numbers.items() if label_key(label) == key}
            if len(alike) == 1:
                return self.numbers.setdefault(text, alike.pop())
            if is_missing(key):
                raise no_label(cell, place)
        raise DataError(
            f"The training data have no label {text!r}; they have {shorten(self.names)}.",
            where=place,
            advice="Correct the label, or remove the row.",
        )


@dataclass
class _Spelling:
    """A label as the training data write it, how many rows do, and the place of the first."""

    text: str
    rows: int
    place: str


def read_classes(config: RunConfig) -> Classes:
    """The classes of the training data; those of the model, if it is a trained classifier that has their labels.

    Raises:
        DataError: labels are missing, are scores, or are all the same.
    """
    task = config.task
    assert isinstance(task, ClassificationTask)
    files = find_files(task.train, rules=config.data_rules)
    found = _spellings(files, task, config.data_rules)
    where = f"{stores.shown(task.train)}, column {task.label_column}"
    if config.data_rules == 1:
        return _by_rules_1(found, where)
    held_out = find_files(task.eval, held_out=True) if task.eval else []
    # The names of the training data decide; those of the held-out data are only compared with them.
    declared = class_names([*files, *held_out], task.label_column) and class_names(files, task.label_column)
    trained = checkpoint_classes(config)
    warnings: list[str] = []
    classes = _of_checkpoint(found, declared, trained, warnings) if trained else None
    if classes is None:
        classes = _of_declared(found, declared) if declared else _of_data(found, warnings)
    for label in found:
        classes.rows[classes.numbers[label.text]] += label.rows
    if sum(map(bool, classes.rows)) == 1:
        advice = "A classifier needs rows of at least two classes. Check task.label_column."
        raise DataError(f"Every row has the label {found[0].text}.", where=where, advice=advice)
    classes.warnings = [f"{where}: {text}" for text in (*warnings, *_remarks(classes, found))]
    return classes


def encode_texts(
    task: ClassificationTask, tokenizer: PreTrainedTokenizerBase, classes: Classes, rows: Iterator[Row]
) -> Iterator[Example]:
    """The `tokens` of each row, their `types` for a pair of texts, its `label`, and whether it was `cut`."""

    def texts_of(chunk: list[Row], column: str) -> list[str]:
        texts = [cells[column] for cells, _ in chunk]
        return texts if classes.rules == 1 else [clipped(text, task.max_length) for text in texts]

    for chunk in chunks(rows):
        texts = texts_of(chunk, task.text_column)
        pairs = texts_of(chunk, task.text_pair_column) if task.text_pair_column else None
        if pairs and not tokenizer.num_special_tokens_to_add(pair=True):
            pairs = [f"\n{text}" for text in pairs]  # nothing else would be between them
        found = tokenizer(texts, pairs, truncation=True, max_length=task.max_length, verbose=False)
        types = found.get("token_type_ids") if pairs else None
        for index, (cells, place) in enumerate(chunk):
            tokens = found["input_ids"][index]
            if not tokens:
                raise DataError("The text has no tokens.", where=place, advice="Remove the row.")
            yield {
                "tokens": tokens,
                "types": types[index] if types else [],
                "label": [classes.number(cells[task.label_column], place)],
                "cut": [int(bool(found.encodings and found.encodings[index].overflowing))],
            }


def _of_checkpoint(
    found: list[_Spelling], declared: list[str] | None, trained: list[str], warnings: list[str]
) -> Classes | None:
    """The classes of a trained head, if every label is the name or the number of one of them."""
    names = _numerals(len(trained)) if _are_placeholders(trained) else trained
    by_name = {name: number for number, name in enumerate(trained)}
    known = tuple(trained)
    aliases = _of_declared(found, declared).numbers if declared else {label.text: 0 for label in found}
    matches = {text: find_label(declared[index] if declared else text, known) for text, index in aliases.items()}
    if all(matches[label.text] for label in found):
        return _classes(names, by_name | {text: by_name[name] for text, name in matches.items() if name})
    values = {label.text: integer(label_key(label.text)) for label in found}
    if declared or None in values.values():
        return None
    # Names such as "1 star" say which number they mean.
    leading = [int(start[0]) if (start := re.match(r"\d+\b", name)) else None for name in trained]
    numbered = None not in leading and len(set(leading)) == len(trained)
    meant = leading if numbered and set(values.values()) <= set(leading) else list(range(len(trained)))
    if not set(values.values()) <= set(meant):
        return None
    if names is trained:
        pairs = shorten([f"{value} = {name}" for value, name in zip(meant, trained, strict=True)])
        warnings.append(f"the labels are numbers, and are taken to be the model's classes {pairs}.")
    by_value = {str(value): number for number, value in enumerate(meant)}
    return _classes(names, by_name | by_value | {text: by_value[str(value)] for text, value in values.items()})


def _of_declared(found: list[_Spelling], declared: list[str]) -> Classes:
    """The classes that the files declare. Labels are their numbers."""
    numbers = {name: number for number, name in enumerate(declared)}
    numbers |= {text: number for number, text in enumerate(_numerals(len(declared)))}
    for label in found:
        if label.text not in numbers:
            raise _no_class_number(label)
    return _classes(declared, numbers)


def _of_data(found: list[_Spelling], warnings: list[str]) -> Classes:
    """A class for each label. Whole numbers from 0 are the numbers of the classes, and all other labels are names."""
    groups: dict[str, list[_Spelling]] = {}
    for label in found:
        groups.setdefault(label_key(label.text), []).append(label)
    _check_keys(groups, warnings)
    names = {key: _usual_spelling(key, group) for key, group in groups.items()}
    if all(integer(key) is not None for key in groups):
        keys = _order_numbers(groups)
        # Codes such as 01 and 02 keep their zeros.
        padded = all(len(group) == 1 for group in groups.values()) and all(map(str.isdecimal, names.values()))
        names = {key: names.get(key, key) if padded else key for key in keys}
    else:
        # Which spelling is the usual one must not decide the order.
        merged = any(len(group) > 1 for group in groups.values())
        keys = sorted(groups) if merged else sorted(groups, key=names.__getitem__)
    numbers = {names[key]: number for number, key in enumerate(keys)}
    numbers |= {label.text: number for number, key in enumerate(keys) for label in groups.get(key, ())}
    return _classes([names[key] for key in keys], numbers)


def _check_keys(groups: dict[str, list[_Spelling]], warnings: list[str]) -> None:
    """Refuse missing values and scores, and warn of what may be one."""
    suspects = [key for key in groups if is_missing(key) or key in _DOUBTFUL]
    others = [key for key in groups if key not in suspects]
    scores = [key for key in others if is_score(key)]
    words = [key for key in others if integer(key) is None and key not in scores]
    are_values = set(words) <= {"true", "false"} and bool(others)
    # Among codes such as EU and APAC, NA is North America.
    are_codes = len(words) > 1 and all(re.fullmatch("[A-Z]{2,5}", groups[key][0].text) for key in words)
    for key in suspects:
        label = groups[key][0]
        if are_values or (is_missing(key) and not (are_codes and label.text == "NA")):
            raise no_label(label.text, label.place)
        warnings.append(f"{label.text!r} is taken to be a class. If it means that a row has no label, remove the row.")
    if scores and not words:
        label = groups[scores[0]][0]
        raise DataError(
            f"The label {label.text} is a score, not a class: it is no whole number.",
            where=label.place,
            advice="Turn scores into classes, for example by a threshold. If it is a code, put a letter before it.",
        )
    if words and len(words) < len(others):
        number = next(key for key in others if key not in words)
        first, second = (groups[key][0].text for key in (number, words[0]))
        warnings.append(f"some labels are numbers ({first}) and some are names ({second!r}). Each is a class.")


def _order_numbers(groups: dict[str, list[_Spelling]]) -> list[str]:
    """The keys of the classes, where all labels are whole numbers."""
    values = sorted(map(int, groups))
    # One negative number marks rows without a label, as -1 and -100 do. Several are a scale, and -1 and 1 a pair.
    if values[0] < 0 and values != [-1, 1] and (len(values) == 1 or values[1] >= 0):
        raise _no_class_number(groups[str(values[0])][0])
    # A rare class may have no row. Many gaps mean codes.
    from_zero = values[0] == 0 and 4 * len(values) >= 3 * (values[-1] + 1)
    return _numerals(values[-1] + 1) if from_zero else [str(value) for value in values]


def _usual_spelling(key: str, group: list[_Spelling]) -> str:
    rows: Counter[str] = Counter()
    for label in group:
        rows[spelling(label.text)] += label.rows
    return max(rows, key=lambda text: (rows[text], text == key, text))


def _remarks(classes: Classes, found: list[_Spelling]) -> list[str]:
    """Warnings of spellings that were joined, of names that look alike, and of classes with few rows."""
    remarks = []
    spellings: dict[int, set[str]] = {}
    for label in found:
        if integer(label_key(label.text)) is None:
            spellings.setdefault(classes.numbers[label.text], set()).add(spelling(label.text))
    if joined := [" = ".join(map(repr, sorted(texts))) for texts in spellings.values() if len(texts) > 1]:
        remarks.append(f"labels that differ only in letter case or spacing are one class: {shorten(joined)}.")
    letters: dict[str, list[str]] = {}
    for name in (classes.names[number] for number in spellings):
        letters.setdefault(re.sub(r"""[\s_.,;'"-]""", "", label_key(name)), []).append(name)
    if alike := [" and ".join(map(repr, names)) for names in letters.values() if len(names) > 1]:
        remarks.append(f"these look alike, but are different classes: {shorten(alike)}.")
    if empty := [name for name, rows in zip(classes.names, classes.rows, strict=True) if not rows]:
        remarks.append(f"{len(empty)} of {classes.count} classes have no row: {shorten(empty)}.")
    if len(found) > 20 and 2 * classes.rows.count(1) > sum(classes.rows):
        remarks.append(f"most rows have a class of their own ({classes.count} classes). Check task.label_column.")
    return remarks


def _by_rules_1(found: list[_Spelling], where: str) -> Classes:
    """As in release 0.2.0: whole numbers are the numbers of the classes; all else are names, in alphabetical order."""
    for label in found:
        if label.text.removeprefix("-").isdecimal() and not 0 <= int(label.text) < MAX_CLASSES:
            raise _no_class_number(label)
    if len(found) == 1:
        raise DataError(f"Every row has the label {found[0].text}.", where=where)
    rows = {label.text: label.rows for label in found}
    names = sorted(rows)
    if all(name.isdecimal() and str(int(name)) == name for name in names):
        names = _numerals(max(1, *map(int, names)) + 1)
    numbers = {name: number for number, name in enumerate(names)}
    return Classes(names, numbers, [rows.get(name, 0) for name in names], rules=1)


def _spellings(files: list[stores.File], task: ClassificationTask, rules: int) -> list[_Spelling]:
    """The labels of the files in the order of their first rows, counted once per machine."""
    column = task.label_column
    digest = hashlib.sha256(json.dumps([_FORMAT, files, task.columns, rules]).encode()).hexdigest()[:32]
    cached = stores.cache_root() / "labels" / f"{digest}.json"
    if cached.exists():
        return [_Spelling(**label) for label in json.loads(cached.read_text())]
    found: dict[str, _Spelling] = {}
    # All columns decide which sheet of a workbook is read.
    for cells, place in read_rows(files, task.columns, rules=rules):
        text = label_text(cells[column])
        if text not in found:
            found[text] = _Spelling(text, 0, f"{place}, column {column}")
            if rules > 1 and len(found) > MAX_CLASSES:
                what = f"There are more than {MAX_CLASSES:,} different labels."
                raise DataError(what, where=found[text].place, advice="Check task.label_column.")
        found[text].rows += 1
    _store(cached, json.dumps([asdict(label) for label in found.values()]))
    return list(found.values())


def _store(path: Path, text: str) -> None:
    try:
        with stores.new_files(str(path.parent)) as folder:
            (folder / path.name).write_text(text)
    except OSError as error:
        advice = "Set ZORAY_CACHE to a folder with room."
        raise DataError(f"The labels cannot be cached: {error}.", where=str(path.parent), advice=advice) from error


def _no_class_number(label: _Spelling) -> DataError:
    advice = "Number the classes from 0 or give them names, and remove rows without a label."
    return DataError(f"The label {label.text} is not the number of a class.", where=label.place, advice=advice)


def _classes(names: list[str], numbers: dict[str, int]) -> Classes:
    return Classes(names, numbers, [0] * len(names))


def _are_placeholders(names: list[str]) -> bool:
    """Whether these are the names that `transformers` gives to classes without one."""
    return names == [f"LABEL_{number}" for number in range(len(names))]


def _numerals(count: int) -> list[str]:
    return [str(number) for number in range(count)]
