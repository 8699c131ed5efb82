"""Turns pydantic's errors into errors for the user: the key, its line, the value, and what to do."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from zoray._core.config.recognize import KINDS
from zoray._core.config.wrong_keys import REMOVED_KEYS, WrongKey, key_advice, source_of, value_advice
from zoray._core.config.yaml12 import Document, Keys
from zoray._core.schema.names import meant
from zoray._core.schema.tasks import TASKS
from zoray._core.schema.templates import TEMPLATES
from zoray.errors import ConfigError

_UNION_TAGS = ("name", "list", "str", "list[str]", "bool")
"""Elements that pydantic adds to an error's location for members of a union. They are not keys of the file."""

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "on", "1"), "true"),
    **dict.fromkeys(("false", "no", "n", "off", "0"), "false"),
}

Problem = tuple[str, str, str | None]
"""What is wrong, where, and what to do: the arguments of `ConfigError`."""


def to_config_error(error: ValidationError, document: Document) -> ConfigError:
    """Return one ConfigError for all the errors that pydantic found."""
    return config_error({}, error.errors(), document)


def config_error(wrong: Mapping[Keys, WrongKey], errors: Iterable[ErrorDetails], document: Document) -> ConfigError:
    """Return one ConfigError for the keys that must go, and for pydantic's errors in the other keys."""
    problems: dict[Keys, Problem] = {keys: (key.what, document.where(keys), key.words) for keys, key in wrong.items()}
    for details in _causes(errors, document.data):
        # One problem per key: a value that fits no member of a union has an error for each member.
        problems[error_keys(details["loc"], document.data)] = _problem(details, document)
    if len(problems) == 1:
        ((what, where, advice),) = problems.values()
        return ConfigError(what, where=where, advice=advice)
    lines = [f"The configuration has {len(problems)} errors:"]
    lines += [f"  - {what} ({where})" + (f" {advice}" if advice else "") for what, where, advice in problems.values()]
    source = source_of(document)
    convert = f"This is a run file of {source.trainer.name}. `zoray init --from FILE` converts it."
    return ConfigError("\n".join(lines), where=document.source, advice=convert if source.is_foreign else None)


def _causes(errors: Iterable[ErrorDetails], data: dict[str, Any]) -> list[ErrorDetails]:
    """Return the errors, without those that only follow from a wrong task."""
    task = data.get("task")
    kind = task.get("kind") if isinstance(task, dict) else None
    causes = []
    for details in errors:
        if not details["loc"] and kind is not None and str(kind) not in TASKS and ":" not in str(kind):
            # Which keys apply to the run was judged without its task.
            causes.append(ErrorDetails(type="union_tag_invalid", loc=("task",), msg="", input=task, ctx={"tag": kind}))
        elif isinstance(task, dict) or (details["type"], details["loc"]) != ("missing", ("max_steps",)):
            causes.append(details)
    return causes


def _problem(details: ErrorDetails, document: Document) -> Problem:
    context = details.get("ctx", {})
    value = details["input"]
    if details["type"] == "invalid":
        return context["message"], document.where(tuple(context["key"].split("."))), context["advice"]
    keys = error_keys(details["loc"], document.data)
    name = ".".join(keys)
    where = document.where(keys)
    match details["type"]:
        case "extra_forbidden":
            return f"There is no key {name}.", where, key_advice(keys, source_of(document))
        case "missing":
            return f"The key {name} is missing.", where, _missing_advice(name, document.data.get("task"))
        case "union_tag_not_found":
            return f"The key {name}.kind is missing.", where, f"Use one of {KINDS}."
        case "union_tag_invalid":
            what = f"{name}.kind is {context['tag']!r}; it must be one of {KINDS}."
            return what, document.where((*keys, "kind")), _nearest_value(context["tag"], KINDS)
        case "literal_error" if value is not None:
            what = f"{name} is {value!r}; it must be {context['expected']}."
            advice = REMOVED_KEYS.get(f"{name}={value}") or value_advice(keys, source_of(document))
            return what, where, advice or _nearest_value(value, str(context["expected"]))
    text = repr(value) if len(repr(value)) <= 60 else repr(value)[:57] + "..."
    reason = re.sub("^(Input|String|List|Dictionary) | after validation|^Value error, ", "", details["msg"])
    return f"{name} is {text}; it {reason}.", where, _type_advice(details["type"], value)


def _missing_advice(name: str, task: Any) -> str:
    if name == "max_steps" and isinstance(task, dict):
        task = TEMPLATES.get(str(task.get("template")), {}) | task
        if "label_words" in task:
            return "Give it, or set trainable to head: it learns to choose between labels soonest, in 100 steps."
    return "See docs/configuration.md."


def error_keys(location: tuple[int | str, ...], data: Any) -> Keys:
    """Return the keys of an error's location, without the tags of unions."""
    keys: list[str] = []
    for element in location:
        present = isinstance(data, dict) and element in data
        if present or not (element in _UNION_TAGS or str(element).startswith("literal[")):
            keys.append(str(element))
        if present:
            data = data[element]
    return tuple(keys)


def _type_advice(kind: str, value: Any) -> str | None:
    if kind == "model_type" and value is None:
        return "Write its keys, or {} for their defaults."
    if value is None:
        return "Give it a value, or leave it out."
    if kind == "string_type" and isinstance(value, int | float):
        return f"YAML reads this as a {type(value).__name__}; put it in quotes if the text is meant."
    if kind == "int_type" and isinstance(value, float) and value.is_integer():
        return f"Write {int(value)}."
    if kind == "string_type" and isinstance(value, dict) and list(value.values()) == [None]:
        return "YAML reads braces as a mapping; put the text in quotes."
    if kind == "bool_type" and str(value).lower() in _BOOLEANS:
        return f"Write {_BOOLEANS[str(value).lower()]}, without quotes."
    if kind in ("int_type", "float_type") and isinstance(value, str):
        advice = _number_advice(value, kind)
        if advice:
            return advice
    if kind in ("int_type", "float_type", "bool_type") and isinstance(value, str | dict):
        return "Write a single value, without quotes."
    return None


def _number_advice(text: str, kind: str) -> str | None:
    """Say how to write a number that has a decimal comma, groups of digits, or a unit."""
    plain = re.sub(r"[\s'’]", "", text).replace("−", "-").replace("–", "-")
    if re.fullmatch(r"-?[1-9]\d{0,2}(,\d{3})+", plain):
        fraction = f", or {plain.replace(',', '.')}" if kind == "float_type" and plain.count(",") == 1 else ""
        return f"Write {plain.replace(',', '')}{fraction}."
    if re.fullmatch(r"-?\d+([,.]\d+)?([eE][-+]?\d+)?", plain):
        return f"Write {plain.replace(',', '.')}, without quotes."
    if re.fullmatch(r"\d{1,9}(:[0-5]?\d){1,2}", plain):
        seconds = sum(int(part) * 60**power for power, part in enumerate(reversed(plain.split(":"))))
        return f"Write a plain number: {seconds} for seconds."
    return "Write the number alone, in digits." if re.search(r"\d", text) else None


def _nearest_value(value: Any, expected: str) -> str | None:
    """Suggest the value of which this one is a misspelling or the beginning."""
    values = re.findall(r"'([^']*)'", expected)
    longer = [known for known in values if len(str(value)) >= 4 and known.startswith(str(value).lower())]
    close = meant(value, values) or (longer[0] if len(longer) == 1 else None)
    return f"Did you mean {close}?" if close else None
