"""Finds the estimator of a run file, and refuses the keys of other estimators, optimizers and losses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic_core import PydanticCustomError

from zoray.schema.backprop import LOSSES, OPTIMIZERS, loss_rules, optimizer_rules
from zoray.schema.estimators import ESTIMATORS
from zoray.schema.privacy import hiding_key
from zoray.schema.section import invalid
from zoray.schema.tasks import section_of
from zoray.schema.trainables import TRAINABLES, trainable_name
from zoray.spsa.methods import METHODS


def unused_keys(given: Mapping[str, Any]) -> frozenset[str]:
    """Return the keys of other estimators, optimizers and losses than the run's."""
    own = ESTIMATORS[estimator_name(given)]
    used = set(own.keys)
    if own.backpropagates:
        used -= {key for parts in (OPTIMIZERS, LOSSES) for part in parts.values() for key in part.keys}
        used |= {*optimizer_rules(given).keys, *loss_rules(given).keys}
        if given.get("lower_blocks") == "spsa":
            used.add("epsilon")
    return frozenset({key for estimator in ESTIMATORS.values() for key in estimator.keys} - used)


def without_unused(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a run file without those of other estimators, which must be null: they have no effect."""
    estimator = estimator_name(given)
    if estimator not in ESTIMATORS:
        return given  # the key's own check reports it
    _require_method(given, estimator)
    unused = unused_keys(given)
    for key, value in given.items():
        if key in unused and value is not None:
            raise _does_not_apply(key, given)
    left_out = unused | {key for key in _implying_keys() if given.get(key) is None}
    return {key: value for key, value in given.items() if key not in left_out}


def _does_not_apply(key: str, given: Mapping[str, Any]) -> PydanticCustomError:
    """Return the error for a key of another estimator, optimizer or loss."""
    estimator = estimator_name(given)
    own = ESTIMATORS[estimator]
    removal = f"{key}=null removes it from a file's keys."
    otherwise = "Or to do without its effect, leave it out."
    optimizer = next((name for name in OPTIMIZERS if key in OPTIMIZERS[name].keys), None)
    if optimizer and key in own.keys:
        chosen = given.get("optimizer") or "adamw"
        what = f"{key} is a key of optimizer {optimizer}, and this run's optimizer is {chosen}."
        return invalid(key, what, f"Set optimizer to {optimizer}. {otherwise} {removal}")
    losses = [name for name in LOSSES if key in LOSSES[name].keys]
    if losses:
        what = f"{key} is a key of loss {' and '.join(losses)}, which this run does not have."
        needs = "rewards or preference pairs" if len(losses) > 1 else "rewards"
        if key in own.keys:
            return invalid(key, what, f"It is for {needs}. Without them, leave it out. {removal}")
        in_the_way = "".join(f" and leave {name} out" for name in own.implied_by if given.get(name))
        return invalid(key, what, f"With {needs}, set optimizer to adamw{in_the_way}. {otherwise} {removal}")
    owner = next(name for name in ESTIMATORS if key in ESTIMATORS[name].keys)
    change = _change_of_estimator(key, owner, optimizer, given)
    what = f"{key} is a key of estimator {owner}, and this run's estimator is {estimator}."
    if given.get("estimator") is None:
        causes = [name for name in (*_implying_keys(), "trainable") if given.get(name)]
        what += f" That follows from {causes[0]}." if causes else " That is the default."
    nearest = ESTIMATORS[owner].keys[key]
    advice = f"{change}. {otherwise}"
    if nearest and nearest not in unused_keys(given):
        advice += f" The nearest key of {estimator} is {nearest}, whose values mean something else."
    return invalid(key, what, f"{advice} {removal}")


def _change_of_estimator(key: str, owner: str, optimizer: str | None, given: Mapping[str, Any]) -> str:
    """Return the advice that makes a key apply. It names a recipe or a method: `estimator` alone is not enough.

    Args:
        owner: The estimator that has the key.
        optimizer: The optimizer that has the key, if only one has it.
    """
    settings = {"estimator": owner}
    if "optimizer" in ESTIMATORS[owner].keys:
        settings["optimizer"] = optimizer or given.get("optimizer") or "adamw"
        if settings["optimizer"] == "adamw" and given.get("trainable") == "full":
            settings["trainable"] = "lora"
    elif "method" in ESTIMATORS[owner].keys and not (given.get("method") or given.get("find_rate")):
        if hiding_key(given):  # the recipes of SPSA would store features of rows
            settings["method"] = "mezo" if given.get("privacy") else "grouped"
        elif not has_spsa_trainable(given):
            settings["trainable"] = "calibrated"
    in_the_way = [name for name in _implying_keys() if given.get(name) and name not in ESTIMATORS[owner].keys]
    changes = [f"{name} to {value}" for name, value in settings.items()] + [f"leave {name} out" for name in in_the_way]
    return f"Set {' and '.join(changes)}"


def estimator_name(given: Mapping[str, Any]) -> str:
    """Return the estimator that a file names or implies. Only a name implies one, and never a number."""
    implied = (name for key, name in _implying_keys().items() if given.get(key) not in (None, False))
    return str(given.get("estimator") or next(implied, "spsa" if has_spsa_trainable(given) else "backprop"))


def has_spsa_trainable(given: Mapping[str, Any]) -> bool:
    """Return whether a file's `trainable` is one that chooses SPSA."""
    name = trainable_name(given.get("trainable"), classifies=section_of(given.get("task")).classifies)
    return TRAINABLES[name].chooses_spsa


def _require_method(given: Mapping[str, Any], estimator: str) -> None:
    """Refuse a file that asks for SPSA, or sets one of its keys, and says neither a method nor a recipe."""
    if any(given.get(key) for key in _implying_keys()) or has_spsa_trainable(given):
        return
    of_spsa = [key for key in ESTIMATORS["spsa"].keys if key in unused_keys(given) and given.get(key)]
    if estimator != "spsa" and (given.get("estimator") or not of_spsa):
        return
    key = "estimator" if estimator == "spsa" else of_spsa[0]
    task = section_of(given.get("task"))
    is_on_loss = task.has_targets and given.get("objective") in (None, "loss")
    method = "mezo" if given.get("privacy") else "curvature" if is_on_loss else "evolution"
    lines = f"`method: {method}`, or another of {', '.join(name for name in METHODS if name != method)}"
    if not (hiding_key(given) or given.get("trainable")):
        lines = f"the recipe `trainable: calibrated`; or {lines}"
    what = f"{'estimator is spsa' if key == 'estimator' else f'{key} is a key of SPSA'}, and the file names no method."
    raise invalid(key, what, f"Add {lines}. To train with AdamW, leave {' and '.join(of_spsa or [key])} out.")


def _implying_keys() -> dict[str, str]:
    """Return the keys that imply an estimator, each with its name. Of several, the first in `ESTIMATORS` wins."""
    return {key: name for name in reversed(list(ESTIMATORS)) for key in ESTIMATORS[name].implied_by}
