"""Prompts (`{sentence} It was`) and expressions (`answers.text`) over the columns of a row.

The language is Jinja's, as in chat templates, with one brace in place of two. It runs in Jinja's sandbox: it can
compute text and nothing else. Braces inside a cell have no meaning.
"""

from __future__ import annotations

import datetime
import json
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from functools import cache
from typing import Any, NoReturn

from jinja2 import StrictUndefined, TemplateError, Undefined, meta, nodes
from jinja2.sandbox import ImmutableSandboxedEnvironment

from zoray.errors import DataError, reason

MASK = re.compile(r"<mask>|\[MASK\]")
"""Where a masked language model predicts the label word. Either spelling stands for any model's mask token."""


class _Missing(StrictUndefined):
    """A cell that is null, or no column at all. A condition may ask for it; everything else raises an error."""

    def __bool__(self) -> bool:  # type: ignore[override]
        return False


def _not_null(value: Any) -> Any:
    if value is None:
        raise ValueError("there is a null")
    return value


class _NoText(ValueError):
    """A value that would reach the model as Python's `repr` of it."""


def _no_repr(value: Any) -> NoReturn:
    kind = next((kind.__name__ for kind in (list, dict) if isinstance(value, kind)), type(value).__name__)
    raise _NoText(f"a {kind}")


class _List(list[Any]):
    __repr__ = _no_repr


class _Dict(dict[str, Any]):
    __repr__ = _no_repr


def _is_numbers(value: Any) -> bool:
    """Return whether a value is a number, or lists of numbers. Their text is that of JSON too."""
    return all(map(_is_numbers, value)) if isinstance(value, list) else type(value) in (int, float)


def _guarded(cell: Any) -> Any:
    """Return a cell whose lists and objects no filter or operator can turn into their `repr`."""
    if isinstance(cell, dict):
        return _Dict({name: _guarded(inner) for name, inner in cell.items()})
    return _List(map(_guarded, cell)) if isinstance(cell, list) and not _is_numbers(cell) else cell


def _printable(value: Any) -> Any:
    """Refuse a value that would be printed as `None`, or with `repr`. Jinja calls this as `finalize`."""
    _not_null(value)
    is_scalar = isinstance(value, str | bool | Decimal | datetime.date | datetime.time | datetime.timedelta | Undefined)
    if not is_scalar and not _is_numbers(value):
        _no_repr(value)
    return value


ENVIRONMENT = ImmutableSandboxedEnvironment(
    variable_start_string="{",
    variable_end_string="}",
    undefined=_Missing,
    keep_trailing_newline=True,
    finalize=_not_null,
)
ENVIRONMENT.tests["none"] = lambda value: value is None or isinstance(value, Undefined)
_WITHOUT_REPR = ENVIRONMENT.overlay(finalize=_printable)


def render(prompt: str, cells: Mapping[str, Any], place: str) -> str:
    """Return the text of a prompt for a row, whose `cells` are by column.

    Args:
        place: Location of the row, for messages.

    Raises:
        DataError: The cells do not fit the prompt.
    """
    if (plain := _plain_parts(prompt)) is not None:
        text, named = plain
        for name, following in named:
            cell = cells.get(name)
            if type(cell) is not str:
                break
            text += cell + following
        else:
            return text
    cells = {name: _guarded(cells[name]) for name in columns(prompt) if name in cells}
    filled: str = fill_template(_template(prompt), prompt, cells, place)
    return filled


@cache
def _plain_parts(prompt: str) -> tuple[str, list[tuple[str, str]]] | None:
    """Return the first text of a prompt, and each column with the text after it; or None if it has anything else.

    Jinja takes longer for such a prompt than a tokenizer takes for a short row.
    """
    texts = [""]
    names = []
    for statement in ENVIRONMENT.parse(prompt).body:
        if not isinstance(statement, nodes.Output):
            return None
        for node in statement.nodes:
            if isinstance(node, nodes.TemplateData):
                texts[-1] += node.data
            elif isinstance(node, nodes.Name) and node.name in columns(prompt):
                names.append(node.name)
                texts.append("")
            else:
                return None
    return texts[0], list(zip(names, texts[1:], strict=True))


def evaluate(expression: str, cells: Mapping[str, Any], place: str) -> Any:
    """Return the value of an expression for a row. Arguments and errors are those of `render`."""
    return fill_template(_expression(expression), expression, cells, place)


@cache
def columns(text: str) -> frozenset[str]:
    """Return the columns that a prompt uses. Those of an expression are the columns of the prompt `{expression}`."""
    return frozenset(meta.find_undeclared_variables(ENVIRONMENT.parse(text)))


@cache
def optional_columns(text: str) -> frozenset[str]:
    """Return the columns that a prompt can do without: those in a condition, before `or`, or with a `default`."""
    tree = ENVIRONMENT.parse(text)
    guards: list[Any] = [node.test for node in tree.find_all(nodes.If)]
    guards += [node.test for node in tree.find_all(nodes.CondExpr)]
    guards += [node.left for node in tree.find_all(nodes.Or)]
    guards += [node.node for node in tree.find_all(nodes.Filter) if node.name in ("default", "d") and node.node]
    parts = (part for node in guards for part in (node, *node.find_all(nodes.Name)))
    return columns(text) & {part.name for part in parts if isinstance(part, nodes.Name)}


@cache
def sole_expression(prompt: str) -> str | None:
    """Return the expression of a prompt that has nothing else, such as `{prompt}`. Its value may be messages."""
    match = re.fullmatch(r"\{([^{}%#]+)\}", prompt.strip())
    if match is None or match[1].startswith("-") or match[1].endswith("-"):  # Jinja's control of white space
        return None
    return match[1].strip()


def syntax_error(text: str) -> str | None:
    """Return what is wrong with a prompt, or with an expression in braces, or None if it is valid."""
    try:
        _template(text)
    except TemplateError as error:
        return str(error).rstrip(".")
    return None


def label_text(label: Any) -> str:
    """Return a label as a key of `label_words`: `0`, `true`, `entailment`. In a CSV file, `True` is a text."""
    text = str(label).strip()
    if re.fullmatch(r"-?\d+\.0", text):
        return text[:-2]  # pandas stores a column of integers with gaps as floats
    return text.lower() if text in ("True", "TRUE", "False", "FALSE") else text


def fill_template(compiled: Callable[..., Any], text: str, cells: Mapping[str, Any], place: str) -> Any:
    """Call a compiled prompt or expression with a row's cells, and turn any failure into a `DataError`."""
    try:
        value = compiled({name: cell for name, cell in cells.items() if cell is not None})
        # An expression without a value is an object that raises as soon as it is used.
        return str(value) if isinstance(value, Undefined) else value
    except _NoText as error:
        what = f"{text!r} gives {error}, not a text: the model would read Python's notation of it."
        used = {name: cell for name, cell in cells.items() if name in re.findall(r"\w+", text)}
        whole = re.fullmatch(r"(\w+)(\[[-\d]*:[-\d]*\])?", sole_expression(text) or "")
        if whole and _has_messages(used.get(whole[1])):  # a kind that takes chats does not fill in such a prompt
            what = f"{text!r} gives the messages of a chat, and here this kind of task takes only a text."
            advice = f"To train on chats, set task.kind to {_TAKE_CHATS}. Or take one message's text: "
            raise DataError(what, where=place, advice=f"{advice}{{{whole[1]}[0].content}}.") from error
        advice = _advice_for_structure(used)
        raise DataError(what, where=place, advice=advice) from error
    except Exception as error:
        used = {name: cell for name, cell in cells.items() if name in re.findall(r"\w+", text)}
        what = f"{text!r} cannot be filled in: {reason(error)}. The row has {_shown(used)}."
        advice = "Change the expression so that it fits these cells, or remove the row."
        if null := next((name for name, cell in used.items() if cell is None), None):
            advice = f"Fill in the cell of {null}, or remove the row."
            if f"{{{null}}}" in text:
                advice += f" If you have written the prompt, {{{null} or ''}} does without the cell."
        elif number := next((name for name, cell in used.items() if isinstance(cell, int | float)), None):
            advice += f" For the text of a number, write ({number} | string)."
        raise DataError(what, where=place, advice=advice) from error


_TAKE_CHATS = "causal_lm, multiple_choice or reward"


def _has_messages(cell: Any) -> bool:
    return isinstance(cell, list) and any(isinstance(item, dict) and item.keys() & {"role", "from"} for item in cell)


def _advice_for_structure(cells: Mapping[str, Any]) -> str:
    """Return what to do about a list or an object in a prompt, which may have been recognized from the columns."""
    name = next((name for name in sorted(cells) if isinstance(cells[name], _List | _Dict)), None)
    if name is None:
        return "End the expression with | join(', ') or | tojson."
    cell = cells[name]
    if _has_messages(cell):
        alone = f"Messages go into the chat template if the prompt is their column alone: `task.prompt: '{{{name}}}'`"
        return f"{alone}, with task.kind {_TAKE_CHATS}."
    are_texts = isinstance(cell, list) and all(isinstance(item, str) for item in cell)
    joined = f"{{{name} | join(', ')}} or " if are_texts else ""
    return f"Write a text into each cell of {name}. Or write {joined}{{{name} | tojson}} in task.prompt."


def _shown(cells: Mapping[str, Any]) -> str:
    texts = [f"{name}: {json.dumps(cell, ensure_ascii=False, default=str):.60}" for name, cell in cells.items()]
    return ", ".join(texts) or "none of its columns"


@cache
def _template(text: str) -> Callable[..., str]:
    return _WITHOUT_REPR.from_string(text).render


@cache
def _expression(text: str) -> Callable[..., Any]:
    return ENVIRONMENT.compile_expression(text, undefined_to_none=False)
