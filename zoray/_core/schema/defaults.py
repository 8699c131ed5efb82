"""Completes the keys of a run file before they are checked. A run's config.yaml keeps the result."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from pydantic_core import PydanticCustomError

from zoray._core.registry import ESTIMATORS, LOSSES, OPTIMIZERS, TRAINABLES
from zoray._core.schema.privacy import PRIVATE_DEFAULTS
from zoray._core.schema.rules import RecipeRules
from zoray._core.schema.section import invalid
from zoray._core.schema.tasks import ClassificationTask, section_of
from zoray._core.schema.trainables import trainable_name
from zoray._core.versions import versioned

_ON_GPU = {"directions_per_pass": 8, "per_pass_batch_size": 8}
_ON_CPU = {"directions_per_pass": 2, "per_pass_batch_size": 4}

_IMPLY_BACKPROP = ("optimizer", "loss")

_EPSILON_IN_16_BITS = 3e-3
"""The rounding of bfloat16 and float16 hides smaller changes. At this one, bfloat16 learns as much as float32."""

_PRIVATE_BATCH_SIZE = 1024
"""At one epsilon, signal over noise grows with the batch. On 5,000 rows this one has a fifth of them."""

_PRIVATE_PROBE = {"learning_rate": 0.2}
"""Its features have a norm of about 1 in any model. Half and twice this rate score within a point on TREC."""

_NOT_FOR_A_PROBE = ("backprop_blocks", "trainable_tokens", "num_train_epochs")


def with_defaults(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a run file, with the defaults of its device, trainable, task and estimator. Later ones win."""
    task = section_of(given.get("task"))
    estimator = ESTIMATORS.get(_estimator_name(given), RecipeRules)
    if estimator.backpropagates:
        given = task.for_backprop(given)
    is_private = given.get("privacy") is not None
    if is_private and estimator.backpropagates:
        given = _with_private_defaults(given, given.get("data_rules"))
    value = estimator.trainable(given)
    if value is not None:
        given = given | {"trainable": value}
    name = trainable_name(value, classifies=task.classifies, model_rules=given.get("model_rules"))
    trainable = TRAINABLES[name]
    if trainable.section and isinstance(value, str):
        given = given | {"trainable": {value: {}}}

    on_gpu = bool(given.get("gpus_per_replica"))
    if given.get("dtype") in (None, "auto"):
        # With GPUs it stays open until a replica has one: the machine that reads the file may have none.
        given = given | {"dtype": "auto" if on_gpu else "float32"}

    defaults: dict[str, Any] = dict(_ON_GPU if on_gpu else _ON_CPU)
    if given["dtype"] in ("bfloat16", "float16"):
        defaults["epsilon"] = _EPSILON_IN_16_BITS
    if is_private:
        defaults |= PRIVATE_DEFAULTS
    defaults |= trainable.defaults(given)
    defaults |= task.defaults(name)
    if given.get("method") not in (None, defaults.get("method")):
        defaults.pop("learning_rate", None)  # it belongs to the default method
    defaults |= estimator.defaults(given) | {"estimator": _estimator_name(given)}
    if is_private and estimator.backpropagates and trainable.is_linear_probe:
        defaults |= _PRIVATE_PROBE
    return defaults | {key: value for key, value in given.items() if value is not None or key not in defaults}


@versioned("rules", rules_3="_private_training:no_defaults")
def _with_private_defaults(given: dict[str, Any], rules: Any) -> dict[str, Any]:
    """Return the keys of a private run that backpropagates, with its batch size and what it trains."""
    if given.get("batch_size") is None:
        given = given | {"batch_size": _PRIVATE_BATCH_SIZE}
    if given.get("trainable") is None and _suits_a_probe(given):
        given = given | {"trainable": "head"}
    return given


def _suits_a_probe(given: Mapping[str, Any]) -> bool:
    """Return whether AdamW trains a classification head, and the run has no key that a linear probe would refuse."""
    memory = given.get("memory")
    kind = memory.get("kind") if isinstance(memory, Mapping) else getattr(memory, "kind", None)
    return (
        issubclass(section_of(given.get("task")), ClassificationTask)
        and given.get("optimizer") == "adamw"
        and given.get("loss") in (None, "likelihood")
        and given.get("model_rules") != 1  # there, `head` is a pattern
        and kind in (None, "resident")
        and not any(given.get(key) for key in _NOT_FOR_A_PROBE)
    )


def noise_factor(steps: Any, at_full_rate: int) -> float:
    """Return the learning rate's factor with which so many steps add no more noise than `at_full_rate` steps."""
    return math.sqrt(at_full_rate / steps) if isinstance(steps, int | float) and steps > at_full_rate else 1.0


def unused_keys(given: Mapping[str, Any]) -> frozenset[str]:
    """Return the keys of other estimators than the run's."""
    of_any = {key for estimator in ESTIMATORS.values() for key in estimator.keys}
    return frozenset(of_any - ESTIMATORS[_estimator_name(given)].used_keys(given))


def without_unused(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a run file, without those of another estimator.

    These must be null: they would have no effect.
    """
    estimator = _estimator_name(given)
    if estimator not in ESTIMATORS:
        return given  # the key's own check reports it
    unused = unused_keys(given)
    for key, value in given.items():
        if key in unused and value is not None:
            raise _does_not_apply(key, given)
    left_out = unused | {key for key in _IMPLY_BACKPROP if given.get(key) is None}
    return {key: value for key, value in given.items() if key not in left_out}


def _does_not_apply(key: str, given: Mapping[str, Any]) -> PydanticCustomError:
    """Return the error for a key of another estimator or optimizer."""
    estimator = _estimator_name(given)
    removal = f"{key}=null removes it from a file's keys."
    optimizer = next((name for name in OPTIMIZERS if key in OPTIMIZERS[name].keys), None)
    if optimizer and key in ESTIMATORS[estimator].keys:
        what = (
            f"{key} is a key of optimizer {optimizer}, and this run's optimizer is {given.get('optimizer') or 'muon'}."
        )
        return invalid(key, what, f"Leave it out, or set optimizer to {optimizer}. {removal}")
    losses = [name for name in LOSSES if key in LOSSES[name].keys]
    if losses:
        what = f"{key} is a key of loss {' and '.join(losses)}, which this run does not have."
        needs = "rewards or preference pairs" if len(losses) > 1 else "rewards"
        if estimator == "backprop":
            return invalid(key, what, f"It is for {needs}. Without them, leave it out. {removal}")
        return invalid(key, what, f"With {needs}, set optimizer to adamw. Or leave it out. {removal}")
    owner = next(name for name in ESTIMATORS if key in ESTIMATORS[name].keys)
    change = f"set estimator to {owner}"
    if optimizer:
        change += f" and optimizer to {optimizer}"
    elif owner == "spsa":
        change += "".join(f" and leave {name} out" for name in _IMPLY_BACKPROP if given.get(name))
    what = f"{key} is a key of estimator {owner}, and this run's estimator is {estimator}."
    nearest = ESTIMATORS[owner].keys[key]
    advice = f"Leave it out, or {change}."
    if nearest and nearest not in unused_keys(given):
        advice += f" The nearest key of {estimator} is {nearest}, whose values mean something else."
    return invalid(key, what, f"{advice} {removal}")


def _estimator_name(given: Mapping[str, Any]) -> str:
    implied = "backprop" if any(given.get(key) is not None for key in _IMPLY_BACKPROP) else "spsa"
    return str(given.get("estimator") or implied)
