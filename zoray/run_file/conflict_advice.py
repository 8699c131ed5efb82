"""Explains a conflict by the keys that the user wrote, and tries each piece of advice on the user's run first."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any

from pydantic import ValidationError

from zoray.run_file.recipe_choice import ADAMW, CALIBRATED, recipe_of
from zoray.run_file.yaml12 import Document, locate
from zoray.schema.conflicts import CONFLICTS
from zoray.schema.features import Feature
from zoray.schema.run import RunConfig
from zoray.schema.unused_keys import unused_keys

_Change = Mapping[str, object]
"""New values of keys. None removes a key."""

_CHOOSING_KEYS = ("estimator", "optimizer", "method", "trainable", "loss")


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
    rule = context["update_rule"]
    tried = [
        _advice(feature, change, document, rule)
        for feature, instead in options
        if instead
        for change in _toward_recipes(instead, document, rule)
    ]
    # If nothing suffices, the run has another fault too, which the next error names.
    first, *others = dict.fromkeys([text for text, suffices in tried if suffices] or [text for text, _ in tried])
    advice = [first[0].upper() + first[1:], *(f"Or {text[0].lower()}{text[1:]}" for text in others)]
    return what, ", and ".join(places) or document.source, " ".join(advice)


def _toward_recipes(instead: _Change | str, document: Document, rule: str) -> list[_Change | str]:
    """Return the changes to advise in place of one that would lead away from the recipes, or to SPSA without a method.

    Args:
        rule: The run's `update_rule` before the change.
    """
    if isinstance(instead, str):
        return [instead]
    data = _changed(instead, document)
    run = _run_of(data)
    if instead.keys().isdisjoint(_CHOOSING_KEYS) and (run is None or run.update_rule == rule):
        return [instead]
    has_own_method = document.data.get("method") or document.data.get("optimizer") not in (None, "adamw")
    if run and (recipe_of(run) or has_own_method):
        return [instead]
    changes = [change for recipe in (ADAMW, CALIBRATED) if (change := _with_recipe(instead, recipe, document))]
    if instead.get("method") and _written(["learning_rate"], document):
        return [instead, *changes]  # the rate may be meant for that method
    return [*changes] or [_with_method(instead, document)]


def _with_recipe(instead: _Change, recipe: dict[str, str], document: Document) -> _Change | None:
    """Return a change that also takes a recipe, or None if the recipe does not fit it, or the user's choices."""
    ((key, value),) = recipe.items()
    wanted = instead.get(key, document.data.get(key))
    is_any_adapter = instead.get(key) == "lora"  # the table's advice where any adapter will do
    if wanted not in (None, value) and not is_any_adapter:
        return None
    if recipe == ADAMW and instead.get("estimator", document.data.get("estimator")) == "spsa":
        return None
    change = {**recipe, **instead, key: value, "method": None}
    run = _run_of(_changed(change, document))
    return change if run and recipe_of(run) == recipe else None


def _with_method(instead: _Change, document: Document) -> _Change:
    """Return a change that leads to SPSA with the first method that fits the run, and any other change as it is."""
    if instead.get("estimator") != "spsa" or instead.get("method"):
        return instead
    changes = ({**instead, "method": method} for method in ("grouped", "evolution", "mezo"))
    return next((change for change in changes if _run_of(_changed(change, document))), instead)


def _advice(feature: Feature, instead: _Change | str, document: Document, rule: str) -> tuple[str, bool]:
    """Return a change in words, and whether the run is valid with it. `rule` is the run's `update_rule` before."""
    if isinstance(instead, str):
        return instead, True
    data = _changed(instead, document)
    run = _run_of(data)
    removed = [key for key, value in instead.items() if value is None] + sorted(document.data.keys() - data.keys())
    has_other_rate = run and run.update_rule != rule and _written(["learning_rate"], document)
    if run and has_other_rate and recipe_of(run) and "method" not in data:
        removed.append("learning_rate")  # a recipe has a default
    settings = [f"set {key} to {_as_yaml(value)}" for key, value in instead.items() if value is not None]
    keys = _written(list(dict.fromkeys(removed)), document)
    removals = [f"leave {' and '.join(keys)} out"] if keys else []
    text = ("" if settings else f"to do without {feature.name}, ") + " and ".join(settings + removals)
    if run is None:
        return f"{text}.", False
    if _written(["learning_rate"], document):
        needs_rate = bool(has_other_rate) and "learning_rate" not in removed
    else:
        needs_rate = not run.recipe_rules.backpropagates and run.method_rule.default_learning_rate is None
    return text + (f", and give a learning_rate for {run.update_rule}." if needs_rate else "."), True


def _changed(change: _Change, document: Document) -> dict[str, Any]:
    """Return the file's keys after a change, without those that then do not apply."""
    data = deepcopy(document.data)
    for key, value in change.items():
        section, name = locate(data, key.split("."))
        section[name] = value
    unused = unused_keys(data)
    return {key: value for key, value in data.items() if key not in unused and value is not None}


def _run_of(data: dict[str, Any]) -> RunConfig | None:
    """Return the run with these keys, or None if it is invalid. A missing learning rate is no fault here."""
    for rate in ({}, {"learning_rate": 0.0}):
        with suppress(ValidationError):
            return RunConfig.model_validate({"max_steps": 1} | rate | data)
    return None


def _written(keys: list[str], document: Document) -> list[str]:
    """Return those of the keys that the user gave a value. The document also has those that were recognized."""
    written = []
    for key in keys:
        path = tuple(key.split("."))
        section, name = locate(document.data, path)
        is_overridden = any(given[0] == path[0] and name in text for given, text in document.overrides.items())
        if section.get(name) is not None and (is_overridden or any(at[: len(path)] == path for at in document.lines)):
            written.append(key)
    return written


def _shown(key: str, document: Document) -> str:
    section, name = locate(document.data, key.split("."))
    value = document.written.get(key, section[name])
    return f"`{key}`" if isinstance(value, dict) else f"`{key}: {_as_yaml(value)}`"


def _as_yaml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {inner}" for key, inner in value.items()) + "}"
    return str(value).lower() if isinstance(value, bool) else str(value)
