"""`task.class_weight`: the factor of each class's examples in the training loss, as scikit-learn defines it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from zoray.data import DataConfig
from zoray.data.class_labels.class_numbering import class_positions, from_run_file
from zoray.data.class_labels.classes import Classes, read_classes
from zoray.data.labels import find_label
from zoray.errors import ConfigError, shorten
from zoray.schema.tasks.supervised import ClassificationTask, LabelWordsTask


def class_weights(config: DataConfig, numbers: Mapping[str, int], rows: Sequence[int]) -> list[float]:
    """Return the weight of each class, scaled to a mean of 1 over the training rows.

    The mean of the weighted losses is then their weighted mean, and only the ratios of the weights matter. Sites must
    scale alike without knowing each other's rows, so they take the mean over the classes.

    Args:
        numbers: Class of each name that the run file may use.
        rows: Number of training rows of each class.

    Raises:
        ConfigError: A weight is of no class, or two are of the same one.
    """
    task = config.task
    assert isinstance(task, ClassificationTask | LabelWordsTask)
    if isinstance(task.class_weight, dict):
        given = _by_number(task.class_weight, numbers)
        weights = [given.get(number, 1.0) for number in range(len(rows))]
    else:
        weights = [1 / max(count, 1) for count in rows]
    sizes = [1] * len(rows) if config.hides_data else rows
    total = sum(sizes)
    mean = math.fsum(size / total * weight for size, weight in zip(sizes, weights, strict=True))
    return [weight / mean for weight in weights]


def numbers_of_classes(classes: Classes) -> dict[str, int]:
    """Return the class of each name of a head's output, and of each label as the data spell it."""
    return class_positions(classes.names) | classes.numbers


def numbers_of_words(task: LabelWordsTask) -> dict[str, int]:
    """Return the class of each label, and of each label word that is not also a label."""
    words = [word.strip() for word in task.label_words.values()]
    return class_positions(words) | class_positions(list(task.label_words))


def check_class_weight(config: DataConfig) -> None:
    """Raise the error that `class_weights` would. Only classes that the run file does not list are read from data."""
    task = config.task
    if not isinstance(task, ClassificationTask | LabelWordsTask) or not isinstance(task.class_weight, dict):
        return
    if isinstance(task, LabelWordsTask):
        numbers = numbers_of_words(task)
    elif task.labels:
        numbers = from_run_file([], None, task.labels).numbers
    else:
        numbers = numbers_of_classes(read_classes(config))
    _by_number(task.class_weight, numbers)


def _by_number(given: Mapping[str, float], numbers: Mapping[str, int]) -> dict[int, float]:
    known = tuple(numbers)
    named: dict[int, str] = {}
    for name in given:
        label = name if name in numbers else find_label(name, known)
        if label is None:
            what = f"task.class_weight has a weight for {name!r:.60}, which is no class."
            raise ConfigError(what, where="task.class_weight", advice=f"Write one of {shorten(list(known))}.")
        if numbers[label] in named:
            what = f"In task.class_weight, {named[numbers[label]]!r} and {name!r} are the same class."
            raise ConfigError(what, where="task.class_weight", advice="Leave one of them out.")
        named[numbers[label]] = name
    return {number: given[name] for number, name in named.items()}
