"""Runs whose data may not show in anything that they send or store, and what they must do without."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zoray._core.schema.keys import TopLevelKeys
from zoray._core.schema.rules import TrainableRules
from zoray._core.schema.section import invalid
from zoray._core.schema.tasks import ClassificationTask, LabelWordsTask

_HIDING_KEYS = ("sites", "privacy")


def hiding_key(given: Mapping[str, Any]) -> str | None:
    """Return the key that hides a run's data, if it has one. The keys need not be checked yet."""
    return next((name for name in _HIDING_KEYS if given.get(name) is not None), None)


def check_hidden_data(config: TopLevelKeys, trainable: TrainableRules) -> None:
    """Raise `invalid` for a key that would put something of the data into the run's files."""
    why = f"With {hiding_key(vars(config))}"
    task = config.task
    is_private_probe = trainable.is_linear_probe and config.privacy is not None  # its file comes from no row
    if trainable.has_file and not trainable.files and not is_private_probe:
        kind = "linear probe without privacy" if trainable.is_linear_probe else "new subspace adapter"
        what = f"{why}, there is no {kind}: the run would store features of rows."
        raise invalid("trainable", what, "Set trainable to lora.")
    if isinstance(task, LabelWordsTask) and task.examples:
        what = f"{why}, few-shot examples cannot be taken from the data."
        raise invalid("task.examples", what, "Leave task.examples out, and write public examples into task.prompt.")
    if isinstance(task, ClassificationTask) and task.labels is None:
        what = f"{why}, the classes cannot be taken from the data."
        raise invalid("task.labels", what, "List them in task.labels: [negative, positive].")
