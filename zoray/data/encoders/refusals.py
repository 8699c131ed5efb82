"""The errors for cells that are no completion, answer or choices. Their advice is made from the row at hand."""

from __future__ import annotations

import json
import re
from typing import Any

from zoray.data.cells import as_texts, is_blank
from zoray.data.chat.messages import is_chat
from zoray.data.labels import UNLABELED
from zoray.data.source import Cells
from zoray.errors import DataError
from zoray.schema.prompt import columns
from zoray.schema.tasks.supervised import MultipleChoiceTask

_FILL_IN = "Fill in the cell, or remove the row."

_TEXT_KEYS = ("text", "value", "content", "answer", "spans")


def setting(key: str, value: str) -> str:
    """Return a key of the task with its value, as a run file takes it."""
    return f"`task.{key}: {json.dumps(value, ensure_ascii=False)}`"


def no_completion(cell: Any, where: str) -> DataError:
    """Return the error for a completion that is neither a text nor messages."""
    kind = "null" if cell is None else f"a {type(cell).__name__}, {cell!r:.60}"
    as_json = "To learn all of it as JSON, write json.dumps of it into the cell."
    if not cell:
        advice = _FILL_IN
    elif _is_list_of(cell, str):
        advice = f"If all are right answers, write a row for each. {as_json}"
        if len(cell) == 2:
            advice += " If the first is preferred to the second, put them into the columns chosen and rejected."
    elif _is_list_of(cell, int):
        advice = f"If these are token ids, decode them, and the prompt's too. {as_json}"
    else:
        advice = f"Write only the answer's text into the cell. {as_json}"
    return DataError(f"The completion is {kind}; it must be a text.", where=where, advice=advice)


def refuse_answer_beside_chat(column: str, cells: Cells, place: str) -> None:
    """Raise DataError for a chat without an answer, if another column of its row has one."""
    for name in ("completion", "output", "response", "answer", "solution", "chosen"):
        if name != column and cells.get(name):
            what = f"The chat has no message of the assistant to learn, and the column {name} is not read."
            advice = f"To learn it, write {setting('prompt', f'{{{column}}}')} and {setting('text_column', name)}."
            raise DataError(what, where=place, advice=advice)


def no_references(expression: str, value: Any, answers: list[str], place: str) -> DataError:
    """Return the error for the value of a generation's `task.answer`. `answers` has "" for each unusable item."""
    items = value if isinstance(value, list) else [value]
    if not all(isinstance(item, str | None) for item in items):
        what = f"The answer, {expression}, is {value!r:.200}: not a text or a list of texts."
        texts = _texts_within(expression, value)
        advice = f"Write {setting('answer', texts)}." if texts else "Write the answer's text into the cell."
        return DataError(what, where=place, advice=advice)
    what = f"{'One answer' if any(answers) else 'The answer'} is empty: {expression} gives {value!r:.200}."
    if not all(is_blank(item) for item, answer in zip(items, answers, strict=True) if not answer):
        return DataError(f"{what} The end of an answer does not count.", where=place, advice=_FILL_IN)
    kept = re.sub(r"""\s+or\s+\[?\s*(''|"")\s*\]?\s*$""", "", expression)  # the user's attempt to keep the row
    if value and kept == expression:
        kept = f"{_atom(kept)} | " + ("select | map('trim') | select | list" if isinstance(value, list) else "trim")
    return DataError(what, where=place, advice=_keep_unanswered(kept))


def advise_on_answer(error: DataError, expression: str, cells: Cells) -> None:
    """Correct the advice for a generation's `task.answer` that cannot be evaluated, if it reads one column."""
    column, *others = columns(f"{{ {expression} }}") or [""]
    if others or column not in cells:
        return
    cell = cells[column]
    if is_blank(cell) or cell in ([], {}):
        error.advice = _keep_unanswered(expression if expression == column else f"{column} and {_atom(expression)}")
    elif isinstance(cell, str) and cell.lstrip().startswith(("{", "[")):
        error.advice = (
            f"The cell of {column} is a text, and no object. Write the data as JSONL or Parquet, with objects."
        )
    elif texts := _texts_within(column, cell):
        error.advice = f"For such cells, write {setting('answer', texts)}."


def _keep_unanswered(expression: str) -> str:
    written = setting("answer", f"{expression} or ['no answer']")
    return f"To keep such rows, write {written}: a row without an answer then teaches those words. Or remove them."


def no_choices(task: MultipleChoiceTask, given: Any, place: str) -> DataError:
    """Return the error for a value of `task.choices` that is not several texts or chats."""
    if isinstance(task.choices, str):
        what = f"The choices, {task.choices}, are {given!r:.200}: not several texts."
        return DataError(what, where=place, advice=_advice_for_choices(task.choices, given))
    if len(task.choices) == 1:
        advice = f"If it has all choices, write {setting('choices', task.choices[0])}. Or list a column for each."
        return DataError(f"task.choices lists only {task.choices[0]}.", where=place, advice=advice)
    cells = zip(task.choices, as_texts(given), strict=True)
    faulty = ((name, cell) for name, cell in cells if not (isinstance(cell, str) or is_chat(cell)))
    name, cell = next(faulty)
    what = f"The columns {' and '.join(task.choices)} take one answer each, and {name} has {cell!r:.100}."
    advice = "Write only the answer's text into the cell." if cell else _FILL_IN
    if isinstance(cell, list) and len(cell) > 1 and len(task.choices) == 2:
        advice = "Write a row for each pair, with the same prompt."
    if _is_list_of(cell, int):
        advice = "If these are token ids, decode them, and the prompt's too."
    return DataError(what, where=place, advice=advice)


def _advice_for_choices(expression: str, given: Any) -> str:
    given = as_texts(given)
    atom = _atom(expression)
    if isinstance(given, str) and (separator := next((mark for mark in "|\n;," if mark in given), None)):
        texts: str | None = f"{atom}.split({separator!r}) | map('trim') | list"
    elif isinstance(given, dict) and len(given) > 1 and _is_list_of(list(given.values()), str):
        texts = f"{atom}.values() | list"
    elif isinstance(given, list) and None in given[2:] and not any(given[given.index(None) :]):
        texts = f"{atom} | reject('none') | list"  # only at the end, or the answer's number would name another choice
    else:
        texts = _texts_within(expression, given)
    if texts and texts != expression:
        return f"Write {setting('choices', texts)}."
    return "Give the row two choices or more, each a text, or remove it."


def unknown_answer(task: MultipleChoiceTask, answer: Any, choices: list[Any], place: str) -> DataError:
    """Return the error for an answer that names no choice."""
    what = f"The answer, {task.answer}, is {answer!r:.80}: none of the {len(choices)} choices, {choices!r:.200}."
    advice = "Write a choice's text, its letter, or its number from 0 into the cell."
    text = str(answer).strip()
    if text in ("", "-1", "[]", "None"):
        advice = UNLABELED
    elif text.removesuffix(".0") == str(len(choices)):
        from_one = setting("answer", f"{_atom(task.answer)} | int - 1")
        advice = f"If the data count from 1, write {from_one}. Otherwise: {advice}"
    elif re.fullmatch(r"\(?[A-Za-z][).]", text):
        advice = f"""For the letter alone, write {setting("answer", f"{_atom(task.answer)}.strip(' ().')")}."""
    return DataError(what, where=place, advice=advice)


def _texts_within(expression: str, value: Any) -> str | None:
    """Return an expression for the text or the texts in the value of another, if it is clear which they are."""
    if isinstance(value, str) or _is_list_of(value, str):
        return expression
    fields = value[0] if _is_list_of(value, dict) else value
    if not isinstance(fields, dict):
        return None
    keys = [key for key, item in fields.items() if isinstance(item, str) or _is_list_of(item, str)]
    key = next((key for key in _TEXT_KEYS if key in keys), keys[0] if len(keys) == 1 else None)
    if key is None:
        return None
    return _atom(expression) + (f"[{key!r}]" if fields is value else f" | map(attribute={key!r}) | list")


def _atom(expression: str) -> str:
    """Return an expression in a form that a filter or an index can follow."""
    return expression if re.fullmatch(r"[\w.]+", expression) else f"({expression})"


def _is_list_of(value: Any, kind: type) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(item, kind) for item in value)
