"""The choices of a row of `kind: multiple_choice`, and which of them its answer names."""

from __future__ import annotations

from string import ascii_lowercase
from typing import Any

from zoray._core.data.cells import as_text, as_texts
from zoray._core.data.chat.messages import is_chat
from zoray._core.data.labels import integer, label_key
from zoray._core.data.source import Cells
from zoray._core.schema import MultipleChoiceTask
from zoray._core.schema.prompt import evaluate
from zoray.errors import DataError


def choices_of(task: MultipleChoiceTask, cells: Cells, place: str, rules: int = 3) -> tuple[list[Any], set[int]]:
    """Return the choices of a row, each a text or messages, and the numbers of the right ones.

    Raises:
        DataError: there are no choices, or the answer names none of them, or may name either of two.
    """
    if isinstance(task.choices, str):
        given = evaluate(task.choices, cells, place)
    else:
        given = [evaluate(expression, cells, place) for expression in task.choices]
    choices = as_texts(given, rules)
    if not isinstance(choices, list) or len(choices) < 2 or not all(map(_is_choice, choices)):
        advice = "Give the row two choices or more, or remove it. To split one text, write options.split('|')."
        raise DataError(f"task.choices gives {given!r:.200}, not several texts.", where=place, advice=advice)
    answer = evaluate(task.answer, cells, place)
    has_numbers = isinstance(given, list) and given != choices
    if isinstance(task.choices, list) and task.answer in task.choices:  # it names a column, whatever that holds
        return choices, {task.choices.index(task.answer)} if has_numbers else _exactly(choices, answer)
    named = as_text(answer) if has_numbers else answer
    right = _exactly(choices, named) or _loosely(choices, named)
    if not right:
        what = f"task.answer gives {answer!r:.80}, which is none of the {len(choices)} choices: {choices!r:.200}."
        advice = (
            "Write a choice's text, its letter, or its number from 0. If the data count from 1, write "
            f"`answer: {task.answer} | int - 1`."
        )
        raise DataError(what, where=place, advice=advice)
    # Only beside a list of texts does the answer's type tell a number from a text: a CSV file has no types.
    is_untyped = isinstance(task.choices, list) or given != choices
    if (
        is_untyped
        and isinstance(named, str)
        and named.isdecimal()
        and int(named) < len(choices)
        and right != {int(named)}
    ):
        raise _ambiguous(task, answer, given, place)
    return choices, right


def _is_choice(value: Any) -> bool:
    return isinstance(value, str) or is_chat(value)


def _exactly(choices: list[Any], answer: Any) -> set[int]:
    """Return the indices of the choices that an answer, or one of several, names by text or by number."""
    if isinstance(answer, list) and not is_chat(answer):
        return {index for element in answer for index in _exactly(choices, element)}
    if answer in choices:
        return {i for i, choice in enumerate(choices) if choice == answer}
    is_index = str(answer).isdecimal() and int(answer) < len(choices)
    return {int(answer)} if is_index else set()


def _loosely(choices: list[Any], answer: Any) -> set[int]:
    """Return the choices for an answer such as `1.0`, ` paris` or `B`, unless it has several readings."""
    answer = as_texts(answer)
    if isinstance(answer, list):
        parts = [_loosely(choices, element) for element in answer]
        return set().union(*parts) if all(parts) else set()
    if answer is None:
        return set()
    key = label_key(str(answer))
    keys = [label_key(str(choice)) for choice in choices]
    readings = {
        i for i, other in enumerate(keys) if key in (other, ascii_lowercase[i : i + 1] or None) or integer(key) == i
    }
    return readings if len(readings) == 1 else set()


def _ambiguous(task: MultipleChoiceTask, answer: Any, given: Any, place: str) -> DataError:
    what = f"The answer {answer!r} is the text of one choice and the number of another."
    by_number = f"`answer: {task.answer} | int` for the number"
    if isinstance(given, str):
        return DataError(what, where=place, advice=f"Write {by_number}. For the text, use JSONL with lists of texts.")
    listed = task.choices if isinstance(task.choices, str) else f"[{', '.join(task.choices)}]"
    as_strings = f"""`choices: "{listed} | map('string') | list"`"""
    advice = f"Write {as_strings}, with {by_number} or `answer: {task.answer} | string` for the text."
    return DataError(what, where=place, advice=advice)
