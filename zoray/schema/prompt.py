"""Prompts (`{sentence} It was`) and expressions (`answers.text`) over the columns of a row.

The language is Jinja's, as in chat templates, with one brace in place of two. It runs in Jinja's sandbox: it can
compute text and nothing else. Braces inside a cell have no meaning.

`TEMPLATES` has the prompts of known data sets.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from functools import cache
from typing import Any, NoReturn

from jinja2 import StrictUndefined, TemplateError, Undefined, meta, nodes
from jinja2.sandbox import ImmutableSandboxedEnvironment

from zoray.errors import DataError, reason


class _Missing(StrictUndefined):
    """A cell that is null, or no column at all. A condition may ask for it; everything else raises an error."""

    def __bool__(self) -> bool:  # type: ignore[override]
        return False


def _not_null(value: Any) -> Any:
    if value is None:
        raise ValueError("there is a null")
    return value


class _NoText(ValueError):
    """A value of which a model would read Python's `repr`."""


def _no_repr(value: Any) -> NoReturn:
    kind = next((kind.__name__ for kind in (list, dict) if isinstance(value, kind)), type(value).__name__)
    raise _NoText(f"a {kind}")


class _List(list[Any]):
    __repr__ = _no_repr


class _Dict(dict[str, Any]):
    __repr__ = _no_repr


def _is_numbers(value: Any) -> bool:
    """Whether a value is a number, or lists of numbers. Their text is that of JSON too."""
    return all(map(_is_numbers, value)) if isinstance(value, list) else type(value) in (int, float)


def _guarded(cell: Any) -> Any:
    """A cell whose lists and objects no filter or operator can turn into Python's text of them."""
    if isinstance(cell, dict):
        return _Dict({name: _guarded(inner) for name, inner in cell.items()})
    return _List(map(_guarded, cell)) if isinstance(cell, list) and not _is_numbers(cell) else cell


def _printable(value: Any) -> Any:
    plain = isinstance(value, str | bool | Decimal | datetime.date | datetime.time | datetime.timedelta | Undefined)
    return value if plain or _is_numbers(_not_null(value)) else _no_repr(value)


_ENVIRONMENT = ImmutableSandboxedEnvironment(
    variable_start_string="{", variable_end_string="}", undefined=_Missing, keep_trailing_newline=True,
    finalize=_not_null,
)  # fmt: skip
_ENVIRONMENT.tests["none"] = lambda value: value is None or isinstance(value, Undefined)
_WITHOUT_REPR = _ENVIRONMENT.overlay(finalize=_printable)


def render(prompt: str, cells: Mapping[str, Any], place: str, rules: int = 2) -> str:
    """The text of a prompt for a row.

    Args:
        cells: of the row, by column.
        place: of the row, for messages.
        rules: `data_rules`. With 1, lists and objects are written as Python writes them.

    Raises:
        DataError: the cells do not fit the prompt.
    """
    if rules > 1:
        cells = {name: _guarded(cells[name]) for name in columns(prompt) if name in cells}
    text: str = _fill(_template(prompt, rules), prompt, cells, place)
    return text


def evaluate(expression: str, cells: Mapping[str, Any], place: str) -> Any:
    """The value of an expression for a row; arguments and errors as of `render`."""
    return _fill(_expression(expression), expression, cells, place)


@cache
def columns(text: str) -> frozenset[str]:
    """The columns that a prompt uses. Those of an expression are the columns of the prompt `{expression}`."""
    return frozenset(meta.find_undeclared_variables(_ENVIRONMENT.parse(text)))


@cache
def optional_columns(text: str) -> frozenset[str]:
    """The columns that a prompt can do without: those in a condition, before `or`, or with a `default`."""
    tree = _ENVIRONMENT.parse(text)
    asked: list[Any] = [node.test for kind in (nodes.If, nodes.CondExpr) for node in tree.find_all(kind)]  # type: ignore[attr-defined]
    asked += [node.left for node in tree.find_all(nodes.Or)]
    asked += [node.node for node in tree.find_all(nodes.Filter) if node.name in ("default", "d") and node.node]
    names = {name.name for node in asked for name in (node, *node.find_all(nodes.Name)) if isinstance(name, nodes.Name)}
    return columns(text) & names


@cache
def sole_expression(prompt: str) -> str | None:
    """The expression of a prompt that has nothing else, such as `{prompt}`. Its value may be messages."""
    match = re.fullmatch(r"\{([^{}%#]+)\}", prompt.strip())
    return match[1].strip() if match and not match[1].startswith("-") and not match[1].endswith("-") else None


def syntax_error(text: str) -> str | None:
    """What is wrong with a prompt, or with an expression in braces; None if it is valid."""
    try:
        _template(text)
    except TemplateError as error:
        return str(error).rstrip(".")
    return None


def label_text(label: Any) -> str:
    """A label as a key of `label_words`: `0`, `true`, `entailment`. In a CSV file, `True` is a text."""
    text = str(label).strip()
    if re.fullmatch(r"-?\d+\.0", text):
        return text[:-2]  # pandas makes numbers of a column with gaps
    return text.lower() if text in ("True", "TRUE", "False", "FALSE") else text


def _fill(compiled: Callable[..., Any], text: str, cells: Mapping[str, Any], place: str) -> Any:
    try:
        value = compiled({name: cell for name, cell in cells.items() if cell is not None})
        # An expression without a value is an object that raises as soon as it is used.
        return str(value) if isinstance(value, Undefined) else value
    except _NoText as error:
        what = f"{text!r} gives {error}, not a text: the model would read Python's notation of it."
        advice = (
            "Choose a part, as in {x[0]}, or write {x | join(', ')} or {x | tojson}. Messages go into the chat "
            "template if the prompt is their column alone (docs/chats.md)."
        )
        raise DataError(what, where=place, advice=advice) from error
    except Exception as error:
        what = f"{text!r} cannot be filled in: {reason(error)}."
        advice = "Compare it with the columns of the data; a cell may be null."
        raise DataError(what, where=place, advice=advice) from error


@cache
def _template(text: str, rules: int = 2) -> Callable[..., str]:
    return (_WITHOUT_REPR if rules > 1 else _ENVIRONMENT).from_string(text).render


@cache
def _expression(text: str) -> Callable[..., Any]:
    return _ENVIRONMENT.compile_expression(text, undefined_to_none=False)


_COPA = "{premise.rstrip().removesuffix('.')} { {'cause': 'because', 'effect': 'so'}[question] }"
_LOWER_FIRST = (
    "{choice if choice.split(' ')[0] == 'I' else choice.split(' ')[0].lower() ~ choice[choice.split(' ')[0] | length:]}"
)
_BOOLQ = "{passage} {question[0] | upper}{question[1:]}{'' if question.endswith('?') else '?'}"
_RTE = '{premise}\nDoes this mean that "{hypothesis}" is true? Yes or No?\n'
_CB = 'Suppose {premise} Can we infer that "{hypothesis}"? Yes, No, or Maybe?\n'
_WSC = '{text}\nIn the previous sentence, does the pronoun "{span2_text.lower()}" refer to {span1_text}? Yes or No?\n'
_WIC = 'Does the word "{word}" have the same meaning in these two sentences? Yes, No?\n{sentence1}\n{sentence2}\n'
_MULTIRC = '{paragraph}\nQuestion: {question}\nI found this answer "{answer}". Is that correct? Yes or No?\n'
_TREC = "{text.strip()}\nThis question asks for:"


def _words(prompt: str, *words: str) -> dict[str, Any]:
    """A classification whose labels 0, 1, ... have these words."""
    return {"kind": "classification", "prompt": prompt, "label_words": {str(i): word for i, word in enumerate(words)}}


TEMPLATES: dict[str, dict[str, Any]] = {
    "sst2": _words("{sentence.strip()} It was", "terrible", "great"),
    "trec": _words(_TREC, "Description", "Entity", "Expression", "Human", "Location", "Number"),
    "rte": _words(_RTE, "Yes", "No"),
    "cb": _words(_CB, "Yes", "No", "Maybe"),
    "boolq": _words(_BOOLQ, "No", "Yes"),
    "wsc": _words(_WSC, "No", "Yes"),
    "wic": _words(_WIC, "No", "Yes"),
    "multirc": _words(_MULTIRC, "No", "Yes"),
    "copa": {
        "kind": "multiple_choice",
        "prompt": _COPA,
        "choices": ["choice1", "choice2"],
        "choice_text": _LOWER_FIRST,
        "answer": "label",
    },
    "record": {
        "kind": "multiple_choice",
        "prompt": "{passage.replace('@highlight\n', '- ')}\n-",
        "choices": "entities",
        "choice_text": "{query.replace('@placeholder', choice)}",
        "answer": "answers",
    },
    "squad": {
        "kind": "generation",
        "prompt": "Title: {title}\nContext: {context}\nQuestion: {question.strip()}\nAnswer:",
        "answer": "answers.text",
    },
    "drop": {
        "kind": "generation",
        "prompt": "Passage: {passage}\nQuestion: {question.strip()}\nAnswer:",
        "answer": "answers_spans.spans",
    },
}
"""The keys of a task by the name of a data set."""
