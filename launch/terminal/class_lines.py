"""The lines about a classification's classes, in a run's summary and in `zoray eval`."""

from __future__ import annotations

from rich.cells import cell_len

from actors.metrics.class_tables import ClassTable, Report, class_tables, class_warnings, shown_name
from zoray.plurals import in_steps


def class_summary(last: Report, first: Report | None = None) -> list[str]:
    """Return the lines with macro F1, the most frequent class's accuracy, and the classes that are never predicted.

    Args:
        last, first: Reports with their `step`, of the evaluation to describe and of one to compare it with.
    """
    if "macro_f1" not in last:
        return []
    lines = [f"held-out macro F1 {last['macro_f1']:.3f}"]
    if first and "macro_f1" in first and first["step"] != last["step"]:
        earlier = f"after {first['step']}" if first["step"] else "before"
        lines[0] += f" after {in_steps(last['step'])}, {first['macro_f1']:.3f} {earlier}"
    if "majority_accuracy" in last:
        name = shown_name(max(last["classes"], key=lambda row: row["examples"]))
        lines.append(
            f"always predicting the most frequent class, '{name}', is {last['majority_accuracy']:.1%} accurate"
        )
    if last["class_weight"] == "set":
        lines.append("task.class_weight does not weight the held-out loss and accuracy: judge this run by macro F1")
    return lines + [f"warning: {text}" for text in class_warnings(last)]


def class_details(report: Report) -> list[str]:
    """Return the lines of the confusion matrix and of each class's scores, with an empty one before each table."""
    return [line for table in class_tables(report) for line in ("", table.title, *_aligned(table))]


def _aligned(table: ClassTable) -> list[str]:
    """Return a table's lines. Unlike a table of rich, they cut no number in a narrow terminal."""
    rows = [table.headings, *table.rows]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for name, *cells in rows:
        padded = [" " * (width - cell_len(cell)) + cell for cell, width in zip(cells, widths[1:], strict=True)]
        lines.append("  ".join([name + " " * (widths[0] - cell_len(name)), *padded]))
    return lines
