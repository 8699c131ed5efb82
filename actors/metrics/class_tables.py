"""What a classification gets wrong, as tables and warnings for the terminal and the page.

A *report* is a row of the table of evaluations, or `ClassReporter.report` with a `step`. One without classes gives
nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from zoray.errors import shorten
from zoray.ledger.header import NewHead
from zoray.run.class_report import ClassRow, f1_of

Report = Mapping[str, Any]

_LARGEST_MATRIX = 12
"""Number of classes up to which the confusion matrix is shown whole."""

_LISTED = 20
_NAME_LENGTH = 40

_HEADINGS_LENGTH = 60
"""Characters of all names together, beyond which the matrix's columns are numbered."""


@dataclass(frozen=True)
class ClassTable:
    """A table of texts. The first cell of each row names it."""

    title: str
    headings: list[str]
    rows: list[list[str]]
    is_matrix: bool = False


def describe_new_head(classes: int, head: NewHead) -> str:
    """Say what a run's new classification head starts from."""
    start = {
        "probe": f", starting from a linear probe on {head['rows']:,} rows",
        "zero": ", starting at zero",
        "seed": "",
    }
    return f"a new head for {classes:,} classes{start[head['start']]}"


def classes_on_page(evaluations: Sequence[Report]) -> dict[str, Any] | None:
    """Return what page/classes.js shows of the last of a run's evaluations, or None if that has no classes."""
    last = evaluations[-1] if evaluations else {}
    tables = [asdict(table) for table in class_tables(last)]
    return {"step": last["step"], "tables": tables, "warnings": class_warnings(last)} if tables else None


def class_tables(report: Report) -> list[ClassTable]:
    """Return the confusion matrix, or of many classes its largest mistakes, and the scores of each class."""
    classes = report.get("classes")
    if not classes:
        return []
    if "confusion" not in report:  # with several labels in a row, no class is taken for another
        return [_scores(classes)]
    make = _matrix if len(classes) <= _LARGEST_MATRIX else _mistakes
    confusion = make(list(map(shown_name, classes)), report["confusion"])
    return [confusion, _scores(classes)] if confusion.rows else [_scores(classes)]


def class_warnings(report: Report) -> list[str]:
    """Return the warning of classes that held-out examples have and that are never predicted, if there are any."""
    missed = [row for row in report.get("classes", ()) if not row["predicted"]]
    if not missed or not report["step"]:  # an untrained model is expected to miss some
        return []
    names = shorten([f"'{shown_name(row)}'" for row in missed])
    if len(missed) == 1:
        what = f"the class {names}, the label of {missed[0]['examples']:,} of the held-out examples"
    else:
        what = f"{len(missed):,} classes that held-out examples have: {names}"
    remedy = {
        "unset": "start a run with task.class_weight=balanced",
        "set": "give it more weight in task.class_weight, in a new run",
        "unavailable": "add rows of it for a new run",
    }[report["class_weight"]]
    return [f"the model never predicts {what}. If a class is rare in the training data, {remedy}; else train longer"]


def shown_name(row: ClassRow) -> str:
    """Return a class's name in one short line, without characters that a terminal would obey."""
    name = row["name"]
    if len(name) > _NAME_LENGTH:  # names in a hierarchy differ at their ends
        name = f"{name[: _NAME_LENGTH // 2]}…{name[-_NAME_LENGTH // 2 :]}"
    return "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in name)


def _matrix(names: list[str], cells: Sequence[Sequence[int]]) -> ClassTable:
    headings = names
    if sum(map(len, names)) > _HEADINGS_LENGTH:
        headings = [f"#{place + 1}" for place in range(len(names))]
        names = [f"{heading} {name}" for heading, name in zip(headings, names, strict=True)]
    rows = [[name, *["0"] * len(names)] for name in names]
    for true, predicted, count in cells:
        rows[true][1 + predicted] = f"{count:,}"
    return ClassTable("Confusion matrix", ["true \\ predicted", *headings], rows, is_matrix=True)


def _mistakes(names: list[str], cells: Sequence[Sequence[int]]) -> ClassTable:
    rows = [[names[true], names[predicted], f"{count:,}"] for true, predicted, count in cells if true != predicted]
    return ClassTable("Confusion matrix: the most frequent mistakes", ["true", "predicted", "examples"], rows[:_LISTED])


def _scores(classes: Sequence[ClassRow]) -> ClassTable:
    title = "Scores by class"
    if len(classes) > _LISTED:
        title += f": the {_LISTED} of {len(classes):,} with the lowest F1"
        classes = sorted(classes, key=lambda row: (f1_of(row), -row["examples"]))[:_LISTED]
    rows = []
    for row in classes:
        precision, recall = (f"{row['correct'] / n:.1%}" if n else "-" for n in (row["predicted"], row["examples"]))
        counts = [f"{row['examples']:,}", f"{row['predicted']:,}"]
        rows.append([shown_name(row), *counts, precision, recall, f"{f1_of(row):.3f}"])
    return ClassTable(title, ["class", "examples", "predicted", "precision", "recall", "F1"], rows)
