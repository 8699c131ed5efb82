"""An evaluation's scores by class, as the JSON fields of `evaluations.jsonl` and of `zoray eval --json`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any, Literal, TypedDict

from zoray.ledger.evaluation import NO_CLASS, ClassCounts
from zoray.ledger.header import Header
from zoray.schema import RunConfig
from zoray.schema.tasks.supervised import ClassificationTask, LabelWordsTask

_MOST_CELLS = 1024
"""Cells of the confusion matrix that a report keeps, the largest ones. With 32 classes, these are all."""


class ClassRow(TypedDict):
    """A class, with the number of held-out examples that have it, that are predicted to have it, and both."""

    name: str
    examples: int
    predicted: int
    correct: int


def f1_of(row: ClassRow) -> float:
    """Return the harmonic mean of a class's precision and recall."""
    return 2 * row["correct"] / (row["examples"] + row["predicted"])


@dataclass(frozen=True)
class ClassReporter:
    """Turns the counts of a run's evaluations into reports.

    Attributes:
        names: Name of each class by its number. A class without one is called by its number.
        class_weight: Whether the run has `task.class_weight`, or could have `balanced` there. Advice depends on it.
    """

    names: Mapping[int, str] = field(default_factory=dict)
    multi_label: bool = False
    class_weight: Literal["set", "unset", "unavailable"] = "unavailable"

    @staticmethod
    def of(config: RunConfig, header: Header) -> ClassReporter:
        """Return the reporter of a run with this ledger's header. A label that is a number is called by its word."""
        task = config.task
        if isinstance(task, LabelWordsTask):
            words = task.label_words.items()
            names = dict(enumerate(word.strip() if label.lstrip("-").isdecimal() else label for label, word in words))
        elif isinstance(task, ClassificationTask):
            names = {int(number): name for number, name in (header["labels"]["id2label"] or {}).items()}
            if task.multi_label:
                return ClassReporter(names, multi_label=True)
        else:
            return ClassReporter()
        if task.class_weight:
            return ClassReporter(names, class_weight="set")
        return ClassReporter(names, class_weight="unset" if task.can_balance(config) else "unavailable")

    def report(self, counts: ClassCounts | None) -> dict[str, Any]:
        """Return the fields that docs/tasks.md describes, or none if nothing was counted by class.

        As in scikit-learn, a class that no example has and that is never predicted is left out.
        """
        rows = self._rows(counts or ())
        if not counts or not rows:
            return {}
        classes = list(rows.values())
        report = {"macro_f1": fmean(map(f1_of, classes)), "class_weight": self.class_weight, "classes": classes}
        if self.multi_label:
            return report
        place = {number: index for index, number in enumerate(rows)}
        cells = [
            [place[true], place[chosen], count] for true, chosen, count in counts if NO_CLASS not in (true, chosen)
        ]
        return report | {
            "majority_accuracy": max(row["examples"] for row in classes) / sum(count for _, _, count in counts),
            "confusion": sorted(cells, key=lambda cell: -cell[2])[:_MOST_CELLS],
        }

    def _rows(self, counts: ClassCounts) -> dict[int, ClassRow]:
        examples = Counter[int]()
        predicted = Counter[int]()
        correct = Counter[int]()
        for true, chosen, count in counts:
            examples[true] += count
            predicted[chosen] += count
            if true == chosen:
                correct[true] += count
        return {
            number: ClassRow(
                name=self.names.get(number, str(number)),
                examples=examples[number],
                predicted=predicted[number],
                correct=correct[number],
            )
            for number in sorted((examples + predicted).keys() - {NO_CLASS})
        }
