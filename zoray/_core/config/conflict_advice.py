"""Explains a conflict by the keys that the user wrote, and tries each piece of advice on the user's run first."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from pydantic import ValidationError

from zoray._core.config.yaml12 import Document
from zoray._core.schema.conflicts import CONFLICTS
from zoray._core.schema.defaults import unused_keys
from zoray._core.schema.features import Feature
from zoray._core.schema.run import RunConfig


def explain_conflict(context: Mapping[str, Any], document: Document) -> tuple[str, str, str]:
    """Return what is wrong, where, and what to do, for the context of an error of `check_conflicts`."""
    conflict = CONFLICTS[context["index"]]
    features = (conflict.first, conflict.second)
    causes = dict.fromkeys(key for feature in features for key in _written(feature.keys.split(), document)[:1])
    places = dict.fromkeys(document.where(tuple(key.split("."))) for key in causes)
    what = conflict.sentence
    if causes:
        what += f" The run has {' and '.join(_shown(key, document) for key in causes)}."

    options = [(feature, feature.instead) for feature in reversed(features)]
    options.sort(key=lambda option: bool(_written(option[0].keys.split(), document)))  # a default gives way first
    if conflict.instead:
        options = [(conflict.first, conflict.instead)]
    tried = [_advice(feature, instead, document, context["update_rule"]) for feature, instead in options if instead]
    # If nothing suffices, the run has another fault too, which the next error names.
    first, *others = [text for text, suffices in tried if suffices] or [text for text, _ in tried]
    advice = [first[0].upper() + first[1:], *(f"Or {text[0].lower()}{text[1:]}" for text in others)]
    return what, ", and ".join(places) or document.source, " ".join(advice)


def _advice(feature: Feature, instead: Mapping[str, object] | str, document: Document, rule: str) -> tuple[str, bool]:
    """Return a change in words, and whether the run is valid with it. `rule` is the run's `update_rule` before."""
    if isinstance(instead, str):
        return instead, True
    data = deepcopy(document.data)
    for key, value in instead.items():
        section, name = _section(data, key)
        section[name] = value
    removed = [key for key, value in instead.items() if value is None] + sorted(unused_keys(data))
    settings = [f"set {key} to {_as_yaml(value)}" for key, value in instead.items() if value is not None]
    removals = [f"leave {' and '.join(keys)} out"] if (keys := _written(removed, document)) else []
    text = ("" if settings else f"to do without {feature.name}, ") + " and ".join(settings + removals)
    kept = {key: value for key, value in data.items() if key not in removed and value is not None}
    try:
        run = RunConfig.model_validate({"max_steps": 1, "learning_rate": 0.0} | kept)
    except ValidationError:
        return f"{text}.", False
    if _written(["learning_rate"], document):
        needs_rate = run.update_rule != rule
    else:
        needs_rate = not run.recipe_rules.backpropagates and run.method_rule.default_learning_rate is None
    return text + (f", and give a learning_rate for {run.update_rule}." if needs_rate else "."), True


def _written(keys: list[str], document: Document) -> list[str]:
    """Return those of the keys that the user gave a value. The document also has those that were recognized."""
    written = []
    for key in keys:
        path = tuple(key.split("."))
        section, name = _section(document.data, key)
        is_overridden = any(given[0] == path[0] and name in text for given, text in document.overrides.items())
        if section.get(name) is not None and (is_overridden or any(at[: len(path)] == path for at in document.lines)):
            written.append(key)
    return written


def _section(data: dict[str, Any], key: str) -> tuple[dict[str, Any], str]:
    """Return the section that has a dotted key, and the key's name in it."""
    *outer, name = key.split(".")
    for part in outer:
        data = data[part] if isinstance(data.get(part), dict) else {}
    return data, name


def _shown(key: str, document: Document) -> str:
    section, name = _section(document.data, key)
    return f"`{key}`" if isinstance(section[name], dict) else f"`{key}: {_as_yaml(section[name])}`"


def _as_yaml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {inner}" for key, inner in value.items()) + "}"
    return str(value).lower() if isinstance(value, bool) else str(value)
