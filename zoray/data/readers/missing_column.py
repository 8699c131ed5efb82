"""The error for a row that lacks a column. Its advice names the key of the task that asks for the column."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from zoray.data.readers.columns import Cells, short
from zoray.errors import DataError
from zoray.schema.prompt import columns
from zoray.schema.section import listed
from zoray.schema.tasks.base import CellKind, TaskSection

_OTHER_FORMS = "Rows of another form need a file of their own in task.train."
_FLAGS = ("0", "1", "0.0", "1.0", "true", "false")
_TABLE = re.compile(r"\.(csv|tsv|txt|xls[xm])(\.\w+)?, row 1$", re.IGNORECASE)

IN_ONE_COLUMN = "To learn several labels, write each row's labels as a list in one column, and name it label."


class _FirstRowLacksColumn(DataError):
    """The task may name the wrong column."""

    column = ""
    has_messages = False
    has_flags = False


def no_column(row: Cells, column: str, kind: CellKind, where: str) -> DataError:
    """Return the error, as far as a reader can tell it."""
    what = f"There is no column {column!r}; there are {', '.join(short(name) for name in row) or 'none'}."
    if "input_ids" in row and kind != "label":
        advice = "The rows are tokenized already, and Zoray needs their texts. Name that column, or decode the tokens."
        return DataError(what, where=where, advice=advice)
    if not where.endswith(", row 1"):
        return DataError(what, where=where, advice=f"Add it to this row, or remove the row. {_OTHER_FORMS}")
    key = "task.label_column" if kind == "label" else "the section task"
    error = _FirstRowLacksColumn(what, where=where, advice=_advice(f"Name the right one in {key}", column, where))
    error.column = column
    error.has_messages = "messages" in row
    error.has_flags = len(flag_columns([row])) > 1
    if error.has_flags and kind == "label":
        error.advice = f"{IN_ONE_COLUMN} Otherwise: {error.advice}"
    return error


def flag_columns(rows: Sequence[Cells]) -> list[str]:
    """Return the columns in which all these rows say yes or no, as a table with a column for each label does."""
    return [name for name in rows[0] if all(str(row.get(name)).lower() in _FLAGS for row in rows)] if rows else []


def naming_keys[Row](rows: Iterator[Row], task: TaskSection) -> Iterator[Row]:
    """Yield the rows. If a file lacks a column, say which key reads it: a default or a template may have set that."""
    try:
        yield from rows
    except _FirstRowLacksColumn as error:
        if keys := _keys_that_read(task, error.column):
            template = getattr(task, "template", None)
            values = " and ".join(f"task.{key} is {getattr(task, key)!r}" for key in keys)
            cause = f"With the template {template}, {values}" if template else f"In this run, {values}"
            change = f"{cause}. Give {' and '.join(f'task.{key}' for key in keys)} with the data's own columns"
            if error.has_messages and keys == ["prompt"]:
                change += " ('{messages[:-1]}' for chats with their answers)"
            error.advice = _advice(change, error.column, error.where or "")
            if error.has_flags and "label_column" in keys:
                error.advice = f"{IN_ONE_COLUMN} Otherwise: {error.advice}"
        raise DataError(error.what, where=error.where, advice=error.advice) from None


def _advice(change: str, column: str, where: str) -> str:
    of_format = "A table begins with the names of its columns." if _TABLE.search(where) else _OTHER_FORMS
    return f"{change}, or rename a column to {column}. If only some files differ, use task.other_forms. {of_format}"


def _keys_that_read(task: TaskSection, column: str) -> list[str]:
    keys = [key for key in ("text_column", "text_pair_column", "label_column") if getattr(task, key, None) == column]
    keys += [key for key in ("prompt", "choice_text") if column in columns(getattr(task, key, None) or "")]
    for key in ("choices", "answer"):
        if any(column in columns(f"{{ {text} }}") for text in listed(getattr(task, key, None) or [])):
            keys.append(key)
    return keys
