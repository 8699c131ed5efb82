"""Decides which output of a classification head each label gets: `id2label` and `label2id`."""

from __future__ import annotations

import re
from collections import Counter
from typing import NamedTuple

from zoray.data.class_labels.label_counts import LabelCount
from zoray.data.labels import find_label, integer, is_missing, is_score, label_key, no_label, spelling
from zoray.errors import DataError, shorten

_MAYBE_MISSING = ("none", "nil", "?", "-", "--", ".", "missing")
"""Keys that are a missing value among numbers, and may be a class among names."""

_Groups = dict[str, list[LabelCount]]
"""The spellings of each `label_key`."""


class Numbering(NamedTuple):
    """The names of the classes in the order of the outputs, and the number of the class of each spelling."""

    names: list[str]
    numbers: dict[str, int]


def numerals(count: int) -> list[str]:
    """Return the names of classes that are only numbered."""
    return [str(number) for number in range(count)]


def number_classes(
    labels: list[LabelCount],
    declared: list[str] | None,
    trained: list[str] | None,
    warnings: list[str],
    takes_any_numbers: bool = False,
) -> Numbering:
    """Number the labels by the checkpoint's classes if they fit, else by the declared ones, else each by itself.

    Args:
        labels: Labels of the training data.
        declared: Names of a `ClassLabel` in the data files.
        trained: Classes of the checkpoint's head.
        warnings: List to which warnings are appended.
        takes_any_numbers: Whether numbers stand for the checkpoint's classes also if they cover only some.

    Raises:
        DataError: A label is missing, is a score, or is no number of a declared class.
    """
    if trained:
        numbering = _from_checkpoint_names(labels, declared, trained)
        if numbering is None and not declared:
            numbering = _from_checkpoint_numbers(labels, trained, warnings, takes_any_numbers)
        if numbering is not None:
            return numbering
    return _from_declared(labels, declared) if declared else _from_labels(labels, warnings)


def from_run_file(labels: list[LabelCount], declared: list[str] | None, given: list[str]) -> Numbering:
    """Return the classes of `task.labels`. A number means the name that the files declare for it, or else a place."""
    numbers = class_positions(given)
    if all(integer(label_key(name)) is None for name in given):
        meanings = [find_label(name, tuple(given)) for name in declared or given]
        numbers |= {str(number): numbers[name] for number, name in enumerate(meanings) if name}
    known = tuple(numbers)
    for label in labels:
        match = find_label(label.text, known)
        if match is None:
            what = f"The label {label.text!r:.60} is not among task.labels: {shorten(given)}."
            advice = "Add it there, or change the row. For cells with several labels, set task.multi_label."
            raise DataError(what, where=label.place, advice=advice)
        numbers[label.text] = numbers[match]
    return Numbering(given, numbers)


def _from_checkpoint_names(
    labels: list[LabelCount], declared: list[str] | None, trained: list[str]
) -> Numbering | None:
    """Return the classes of a trained head, if every label is the name of one, or is declared to have such a name."""
    if declared:
        meanings = {text: declared[number] for text, number in _from_declared(labels, declared).numbers.items()}
    else:
        meanings = {label.text: label.text for label in labels}
    matches = {text: find_label(meaning, tuple(trained)) for text, meaning in meanings.items()}
    if not all(matches[label.text] for label in labels):
        return None
    by_name = class_positions(trained)
    by_label = {text: by_name[name] for text, name in matches.items() if name}
    return Numbering(_without_placeholders(trained), by_name | by_label)


def _from_checkpoint_numbers(
    labels: list[LabelCount], trained: list[str], warnings: list[str], takes_any: bool
) -> Numbering | None:
    """Return the classes of a trained head, if the labels are their numbers."""
    values = {label.text: integer(label_key(label.text)) for label in labels}
    used = set(values.values())
    class_values = _leading_numbers(trained)
    if not used <= set(class_values):
        class_values = list(range(len(trained)))
        # Of "negative", "neutral" and "positive", the labels 0 and 1 hardly mean the first two.
        if len(used) < len(trained) and not (takes_any or _are_placeholders(trained)):
            return None
    if not used <= set(class_values):
        return None
    if not _are_placeholders(trained):
        pairs = shorten([f"{value} = {name}" for value, name in zip(class_values, trained, strict=True)])
        warnings.append(f"the labels are numbers, and are taken to be the model's classes {pairs}.")
    by_value = class_positions([str(value) for value in class_values])
    by_label = {text: by_value[str(value)] for text, value in values.items()}
    return Numbering(_without_placeholders(trained), class_positions(trained) | by_value | by_label)


def _leading_numbers(names: list[str]) -> list[int]:
    """Return the numbers of names such as "1 star" and "2 stars", or none unless every name starts with its own."""
    matches = [re.match(r"\d+\b", name) for name in names]
    numbers = [int(match[0]) for match in matches if match]
    return numbers if len(set(numbers)) == len(names) else []


def _from_declared(labels: list[LabelCount], declared: list[str]) -> Numbering:
    """Return the classes that the files declare. Labels are their numbers."""
    numbers = class_positions(declared) | class_positions(numerals(len(declared)))
    for label in labels:
        if label.text not in numbers:
            what = f"The label {label.text} is not the number of a class: the files declare {shorten(declared)}."
            advice = f"Write one of these or a number below {len(declared)}, and remove rows without a label."
            raise DataError(what, where=label.place, advice=advice)
    return Numbering(declared, numbers)


def _from_labels(labels: list[LabelCount], warnings: list[str]) -> Numbering:
    """Return a class for each label. Integers from 0 are the numbers of the classes, and all other labels are names."""
    groups: _Groups = {}
    for label in labels:
        groups.setdefault(label_key(label.text), []).append(label)
    _check_keys(groups, warnings)
    names = {key: _most_common_spelling(key, group) for key, group in groups.items()}
    has_variants = any(len(group) > 1 for group in groups.values())
    if all(integer(key) is not None for key in groups):
        keys = _integer_keys(groups)
        # Codes such as 01 and 02 keep their zeros.
        keep_spelling = not has_variants and all(map(str.isdecimal, names.values()))
        names = {key: names.get(key, key) if keep_spelling else key for key in keys}
    else:
        keys = sorted(groups)  # how a row spells its label must not decide the order
    ordered = [names[key] for key in keys]
    by_label = {label.text: number for number, key in enumerate(keys) for label in groups.get(key, ())}
    return Numbering(ordered, class_positions(ordered) | by_label)


def _check_keys(groups: _Groups, warnings: list[str]) -> None:
    """Refuse missing values and scores, and warn of what may be one."""
    suspects = [key for key in groups if is_missing(key) or key in _MAYBE_MISSING]
    others = [key for key in groups if key not in suspects]
    scores = [key for key in others if is_score(key)]
    words = [key for key in others if integer(key) is None and key not in scores]
    are_numbers_or_booleans = bool(others) and set(words) <= {"true", "false"}
    # Among codes such as EU and APAC, NA is North America.
    are_codes = len(words) > 1 and all(re.fullmatch("[A-Z]{2,5}", groups[key][0].text) for key in words)
    for key in suspects:
        label = groups[key][0]
        is_code = are_codes and label.text == "NA"
        if are_numbers_or_booleans or (is_missing(key) and not is_code):
            raise no_label(label.text, label.place)
        warnings.append(f"{label.text!r} is taken to be a class. If it means that a row has no label, remove the row.")
    if scores and not words:
        label = groups[scores[0]][0]
        advice = "Turn scores into classes, for example by a threshold. If it is a code, put a letter before it."
        if "," in label.text:
            advice += " If these are two labels, set task.label_separator to ','."
        what = f"The label {label.text} is a score, not a class: it is no whole number."
        raise DataError(what, where=label.place, advice=advice)
    if words and len(words) < len(others):
        number = next(groups[key][0].text for key in others if key not in words)
        name = groups[words[0]][0].text
        warnings.append(f"some labels are numbers ({number}) and some are names ({name!r}). Each is a class.")


def _integer_keys(groups: _Groups) -> list[str]:
    """Return the keys of the classes in their order, where all labels are integers."""
    values = sorted(map(int, groups))
    # One negative number marks rows without a label, as -1 and -100 do. Several are a scale, and -1 and 1 a pair.
    if sum(value < 0 for value in values) == 1 and values != [-1, 1]:
        raise not_a_class_number(groups[str(values[0])][0])
    # A rare class may have no row. More than a quarter of gaps means codes.
    is_dense = values[0] == 0 and 4 * len(values) >= 3 * (values[-1] + 1)
    return numerals(values[-1] + 1) if is_dense else [str(value) for value in values]


def _most_common_spelling(key: str, group: list[LabelCount]) -> str:
    rows: Counter[str] = Counter()
    for label in group:
        rows[spelling(label.text)] += label.rows
    return max(rows, key=lambda text: (rows[text], text == key, text))


def not_a_class_number(label: LabelCount) -> DataError:
    """Return the error for an integer label that can be no class."""
    advice = "If it is a class, list all labels in task.labels. If it marks rows without a label, remove those."
    return DataError(f"The label {label.text} is not the number of a class.", where=label.place, advice=advice)


def class_positions(names: list[str]) -> dict[str, int]:
    """Return the index of each name."""
    return {name: number for number, name in enumerate(names)}


def _are_placeholders(names: list[str]) -> bool:
    """Return whether these are the names that `transformers` gives to classes without one."""
    return names == [f"LABEL_{number}" for number in range(len(names))]


def _without_placeholders(names: list[str]) -> list[str]:
    return numerals(len(names)) if _are_placeholders(names) else names
