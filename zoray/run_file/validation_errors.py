"""Turns unknown keys and pydantic's errors into errors for the user: the key, its line, its value, and what to do."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple

from pydantic_core import ErrorDetails

from zoray.data.readers.missing_column import IN_ONE_COLUMN
from zoray.errors import ConfigError
from zoray.run_file.conflict_advice import explain_conflict
from zoray.run_file.other_trainers.source import THEIR_SECTIONS, Advice, GivenKeys, mapping
from zoray.run_file.other_trainers.table import RULES, VALUE_RULES, advise, rule_for
from zoray.run_file.other_trainers.zeroth_order import rule_in_context
from zoray.run_file.recognize import KINDS
from zoray.run_file.yaml12 import Document, Keys
from zoray.schema.backprop import OPTIMIZERS
from zoray.schema.batch_schedule import LARGEST_SIZES, STEP
from zoray.schema.memory import MemoryConfig, QuantizationConfig
from zoray.schema.names import meant
from zoray.schema.privacy import PrivacyConfig
from zoray.schema.reward_keys import GRPO_RUN_KEYS, GRPO_TASK_KEYS
from zoray.schema.run import RunConfig
from zoray.schema.sites import SiteConfig
from zoray.schema.tasks import TASKS, section_of, task_tag
from zoray.schema.templates import TEMPLATES
from zoray.schema.trainables import CORE, TRAINABLES, LoraConfig, SubspaceConfig

SCHEDULED_KEYS = f"Write a single value: only {' and '.join(LARGEST_SIZES)} take a schedule."
"""Advice for a schedule in any other key."""

_OF_MISSING = {
    "task.prompt": "Write it with columns in braces: '{sentence} It was'.",
    "task.label_words": "A prompt needs a word for each label: {0: terrible, 1: great}.",
    "task.train": "Name a file, a folder, or a data set of the hub (docs/data.md).",
}

_UNION_TAGS = ("name", "list", "str", "list[str]", "bool")
"""Elements that pydantic adds to an error's location for members of a union. They are not keys of the file."""

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "on", "1"), "true"),
    **dict.fromkeys(("false", "no", "n", "off", "0"), "false"),
}

Problem = tuple[str, str, str | None]
"""What is wrong, where, and what to do: the arguments of `ConfigError`."""


class WrongKey(NamedTuple):
    """A key that must go.

    Attributes:
        what: The error.
        words: The advice, for the user.
        advice: The same advice, for finding the errors that remain when it is followed.
    """

    what: str
    words: str
    advice: Advice


def config_error(wrong: Mapping[Keys, WrongKey], errors: Iterable[ErrorDetails], document: Document) -> ConfigError:
    """Return one ConfigError for the keys that must go, and for pydantic's errors in the other keys."""
    problems: dict[Keys, Problem] = {keys: (key.what, document.where(keys), key.words) for keys, key in wrong.items()}
    for details in _causes(errors, document.data):
        # One problem per key: a value that fits no member of a union has an error for each member.
        keys = error_keys(details["loc"], document.data)
        what, where, advice = _problem(details, document)
        origin = next((theirs for theirs, key in wrong.items() if ".".join(keys) in key.advice.write), None)
        if origin and not document.has(keys):
            what = f"With the value of {'.'.join(origin)}, {what}"
            where = document.where(origin)
        if keys not in wrong:
            problems[keys] = what, where, advice
    if len(problems) == 1:
        ((what, where, advice),) = problems.values()
        return ConfigError(what, where=where, advice=advice)
    lines = [f"The configuration has {len(problems)} errors:"]
    lines += [f"  - {what} ({where})" + (f" {advice}" if advice else "") for what, where, advice in problems.values()]
    source = _source_of(document)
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
    if details["type"] == "conflict":
        return explain_conflict(context, document)
    keys = error_keys(details["loc"], document.data)
    name = ".".join(keys)
    where = document.where(keys)
    match details["type"]:
        case "extra_forbidden":
            return f"There is no key {name}.", where, _key_advice(keys, _source_of(document))
        case "missing":
            return f"The key {name} is missing.", where, _missing_advice(name, document.data.get("task"))
        case "union_tag_not_found" if "prompts" in mapping(value):
            return "Nothing scores the completions of task.prompts.", where, "Give task.reward, or a teacher."
        case "model_type" if keys == ("task",) and isinstance(value, str):
            keys_to_give = "Name the data in task.train, and a known data set's prompt in task.template."
            return f"task is {value!r}; it must have keys.", where, keys_to_give
        case "string_type" if keys == ("task", "label_column") and isinstance(value, list):
            return f"{name} is {value!r:.60}; it must be the name of one column.", where, IN_ONE_COLUMN
        case "union_tag_not_found":
            return f"The key {name}.kind is missing.", where, f"Use one of {KINDS}."
        case "union_tag_invalid":
            what = f"{name}.kind is {context['tag']!r}; it must be one of {KINDS}."
            return what, document.where((*keys, "kind")), _nearest_value(context["tag"], KINDS)
        case "literal_error" if value is not None:
            what = f"{name} is {value!r}; it must be {context['expected']}."
            advice = _value_advice(keys, _source_of(document))
            return what, where, advice or _nearest_value(value, str(context["expected"]))
    text = repr(value) if len(repr(value)) <= 60 else repr(value)[:57] + "..."
    reason = re.sub("^(Input|String|List|Dictionary) | after validation|^Value error, ", "", details["msg"])
    return f"{name} is {text}; it {reason}.", where, _type_advice(details["type"], value)


def _missing_advice(name: str, task: Any) -> str:
    if name == "max_steps" and isinstance(task, dict):
        task = TEMPLATES.get(str(task.get("template")), {}) | task
        if "label_words" in task:
            return "Give it, or set trainable to head: its default is 100 steps."
    return _OF_MISSING.get(name, "See docs/configuration.md.")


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
    if kind in ("int_type", "float_type") and isinstance(value, str) and re.search(r"\d", value):
        return _number_advice(value, kind)
    if kind in ("int_type", "float_type") and isinstance(value, dict) and any(map(STEP.fullmatch, map(str, value))):
        return SCHEDULED_KEYS
    if kind in ("int_type", "float_type", "bool_type") and isinstance(value, str | dict):
        return "Write a single value, without quotes."
    return None


def _number_advice(text: str, kind: str) -> str:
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
    return "Write the number alone, in digits."


def _nearest_value(value: Any, expected: str) -> str | None:
    """Suggest the value of which this one is a misspelling or the beginning."""
    values = re.findall(r"'([^']*)'", expected)
    longer = [known for known in values if len(str(value)) >= 4 and known.startswith(str(value).lower())]
    close = meant(value, values) or (longer[0] if len(longer) == 1 else None)
    return f"Did you mean {close}?" if close else None


def _source_of(document: Document) -> GivenKeys:
    return GivenKeys(document.data, Path(document.source))


def is_ours(keys: Keys, source: GivenKeys) -> bool:
    """Return whether a key of `GivenKeys.values` may be right. Keys of a task of any kind count, until it is known."""
    *section, name = keys
    kind = source.task.get("kind")
    if not section:
        # A misspelled kind may be meant as `reward`.
        may_have_rewards = source.method.generates or (kind is not None and str(kind) not in TASKS)
        return name in RunConfig.model_fields or (name in GRPO_TASK_KEYS and may_have_rewards and bool(source.task))
    if keys == ("task", "response_template") and isinstance(source.values[keys], str):
        return ":" in str(kind)  # TRL's marker of the answer. Ours is a mapping
    if section == ["task"]:
        return name in ("prompts", *GRPO_TASK_KEYS, *GRPO_RUN_KEYS, *_keys_of_any_task()) or ":" in str(kind)
    return section == ["trainable", "lora"] and name in LoraConfig.model_fields


def wrong_keys(document: Document) -> dict[Keys, WrongKey]:
    """Return the unknown keys, and an optimizer that only other trainers have. This needs no other key to be right."""
    source = _source_of(document)
    unknown = [keys for keys in source.values if not is_ours(keys, source)]
    rules = {keys: rule for keys in unknown if _is_foreign(keys, source) and (rule := rule_for(keys[-1]))}
    optimizer = document.data.get("optimizer")
    if isinstance(optimizer, str) and re.fullmatch(r"\w+", optimizer) and not meant(optimizer, OPTIMIZERS):
        rules["optimizer",] = VALUE_RULES["optimizer"]
    in_context = {keys: rule for keys in source.values if (rule := rule_in_context(keys, source))}
    advised = advise(source, rules | in_context, document.overrides)

    wrong: dict[Keys, WrongKey] = {}
    for keys, value in source.values.items():
        what = f"There is no key {'.'.join(keys)}."
        if keys in in_context and keys not in unknown:
            what = f"{'.'.join(keys)} is {value!r}, as another trainer has it, and cannot stay."
            wrong[keys] = WrongKey(what, advised[keys].words(None), advised[keys])
        elif keys == ("optimizer",) and keys in advised:
            what = f"There is no optimizer {value!r}."
            wrong[keys] = WrongKey(what, _value_advice(keys, source) or "", advised[keys])
        elif keys in advised:
            wrong[keys] = WrongKey(what, advised[keys].words(value), advised[keys])
        elif keys in unknown:
            ours = _meant_key(keys, source)
            wrong[keys] = WrongKey(what, _key_advice(keys, source), Advice({ours: value} if ours else {}))
    return wrong


def _is_foreign(keys: Keys, source: GivenKeys) -> bool:
    """Return whether the table is to advise on a key. A pattern of the table may also match a typo of one of ours."""
    return keys[-1] in RULES or not _meant_key(keys, source)


def _value_advice(keys: Keys, source: GivenKeys) -> str | None:
    """Return the advice for a wrong value of one of our keys, if other trainers have that key too."""
    value = source.data.get(keys[0])
    if keys[0] not in VALUE_RULES or value is None:
        return None
    advice = VALUE_RULES[keys[0]](value, source)
    ours = advice.write.get(keys[0])
    if isinstance(ours, str) and advice.effect == "same":
        return f"Did you mean {ours}?"
    return advice.words(None)


def _key_advice(keys: Keys, source: GivenKeys) -> str:
    """Return the advice for an unknown key that the table lacks: its right section, its right spelling, or a list."""
    *section, wrong = keys
    here = _keys_of(section, source)
    if wrong == "text_column" and "prompt" in here:
        return "Write the column in braces in task.prompt, as in '{text} It was'."
    if section == ["trainable"] and wrong in here:
        return f"Give only one of {', '.join(here)}."
    if section == ["trainable"] and wrong in TRAINABLES:
        return f"It has no settings: write `trainable: {wrong}`."
    if ours := _meant_key(keys, source):
        return f"Did you mean {ours}?"
    if not section:
        here = [name for name in here if source.accepts(name)]
    advice = "If the run can do without what it stands for, leave it out."
    if section == ["task"] and wrong in _keys_of_any_task():
        kind = (TEMPLATES.get(str(source.task.get("template")), {}) | dict(source.task)).get("kind")
        advice += f" It belongs to another form of task, and this one is read as {kind}."
    return f"{advice} The keys here are {', '.join(here)}." if here else advice


def _meant_key(keys: Keys, source: GivenKeys) -> str | None:
    """Return the key that has this name in another section, or the one here of which it is a misspelling."""
    *section, wrong = keys
    if section and section[0] in THEIR_SECTIONS:
        section = []
    # `kind` and others mean one thing in each section, so a key only slips between a section and the top.
    places: list[list[str]] = []
    if not section:
        places = [[], ["task"], ["memory"], *(["trainable", name] for name in mapping(source.data.get("trainable")))]
    elif section[0] in ("task", "memory", "quantization", "trainable"):  # elsewhere, `epsilon` is another key
        places = [[]]
    for place in places:
        if wrong in _keys_of(place, source):
            return ".".join([*place, wrong])
    spelled = meant(wrong, _keys_of(section, source))
    return ".".join([*section, spelled]) if spelled else None


def _keys_of(section: list[str], source: GivenKeys) -> list[str]:
    """Return the keys that a section may have."""
    if not section:
        return list(RunConfig.model_fields)
    if section == ["task"]:
        return _keys_of_task(source)
    with_settings = {name: kind.section for name, kind in TRAINABLES.items() if kind.section}
    if section == ["trainable"]:
        return list(with_settings)
    models: dict[str, Any] = {
        "memory": MemoryConfig,
        "privacy": PrivacyConfig,
        "quantization": QuantizationConfig,
        "sites.*": SiteConfig,
        f"trainable.{CORE}": SubspaceConfig,
    }
    models |= {f"trainable.{name}": outer.model_fields[name].annotation for name, outer in with_settings.items()}
    model = next((model for pattern, model in models.items() if fnmatchcase(".".join(section), pattern)), None)
    return list(model.model_fields) if model else []


def _keys_of_task(source: GivenKeys) -> list[str]:
    task = dict(source.task)
    if task_tag(task) is not None or "template" in task:
        with suppress(ValueError):  # a wrong kind or template has an error of its own
            return list(section_of(task).model_fields)
    if source.method.generates:
        return list(TASKS["reward"].model_fields)
    return list(dict.fromkeys(name for kind in TASKS.values() if kind.has_targets for name in kind.model_fields))


def _keys_of_any_task() -> list[str]:
    return list(dict.fromkeys(name for section in TASKS.values() for name in section.model_fields))
