"""The section `privacy`, and the defaults of a private run.

The functions take every run, and do nothing for one that they do not concern.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import field_validator

from zoray.schema import section
from zoray.schema.rules import RecipeRules
from zoray.schema.section import Section, refuse_credentials
from zoray.schema.tasks import section_of
from zoray.schema.tasks.supervised import ClassificationTask
from zoray.schema.trainables import trainable_name
from zoray.system.registry import ESTIMATORS, TRAINABLES

PRIVATE_DEFAULTS = {
    "batch_size": 128,
    "per_pass_batch_size": 8,
    "slope_bits": 8,
    "per_direction_batch_size": 64,
    "directions": 4,
    "method": "mezo",
    "replicas": 1,
    "check_share": 0.0,
}
"""Defaults of any private run.

Noise is the same for any batch, so large ones learn more. Even slopes of 4 bits would add 3 % to its variance.
"""

_BACKPROP_BATCH_SIZE = 1024
"""Batch size with backprop, a fifth of 5,000 rows. At a given epsilon, signal over noise grows with the batch."""

_PROBE_RATE = 0.2
"""Learning rate of a probe, whose features have a norm near 1. On TREC, half or twice it is within a point."""

_LEAST_PART = {"batch_size": 128, "per_direction_batch_size": 8}
"""Least number of examples in a part by default, by the key of the sample's size. Each part writes a whole gradient."""

_MOST_DEFAULT_PARTS = 16

_NOT_FOR_A_PROBE = ("backprop_blocks", "trainable_tokens", "num_train_epochs")


class PrivacyConfig(Section):
    """Differential privacy for each row of the training data, or each `unit` (docs/privacy.md)."""

    epsilon: float = section.key(
        ..., "Privacy budget of the whole run. Lower is more private.", fixed=True, ge=0.1, le=50
    )
    delta: float = section.key(1e-5, "The δ of (ε, δ); keep it well below 1 / rows.", fixed=True, ge=1e-10, lt=1)
    clip: float = section.key(1.0, "Limit of the norm of each example's gradient.", fixed=True, ge=1e-6, le=1e6)
    unit: str | None = section.key(
        None,
        "Column that names a row's owner, such as a patient. Epsilon holds for all its rows.",
        fixed=True,
        min_length=1,
    )
    parts: int = section.key(
        1,
        "Number of replicas that can share a step, at each site. Default: one for each 128 of `batch_size` or 8 of "
        "`per_direction_batch_size`, up to 16; with `pass_seconds`, 1.",
        fixed=True,
        ge=1,
        le=256,
    )
    key: str | None = section.key(
        None, "Folder or bucket with the secret key and its spent budget, from `zoray keygen`.", min_length=1
    )
    public_eval: bool = section.key(False, "Whether the held-out data are public, so exact scores may be reported.")
    pass_seconds: float | None = section.key(
        None, "Each pass waits for a multiple of this time, so that its duration hides the sample.", gt=0, le=1500
    )

    @field_validator("key")
    @classmethod
    def _has_no_credentials(cls, value: str | None) -> str | None:
        return refuse_credentials(value, "privacy.key")


def with_default_parts(given: dict[str, Any]) -> dict[str, Any]:
    """Return the keys of a run, which have all other defaults, with that of `privacy.parts`."""
    privacy = given.get("privacy")
    if not isinstance(privacy, Mapping) or privacy.get("parts") is not None:
        return given
    return given | {"privacy": {**privacy, "parts": _default_parts(given, privacy.get("pass_seconds"))}}


def _default_parts(given: Mapping[str, Any], pass_seconds: object) -> int:
    rules = ESTIMATORS.get(str(given.get("estimator")), RecipeRules)
    key = "batch_size" if rules.backpropagates else "per_direction_batch_size"
    size = given.get(key)
    if pass_seconds is not None or not isinstance(size, int):
        return 1  # each part would wait for a time that was chosen for a whole step
    return max(1, min(_MOST_DEFAULT_PARTS, size // _LEAST_PART[key]))


def begun_privacy(begun: Any, config: Any) -> dict[str, PrivacyConfig]:
    """Return the section `privacy` of a `RunConfig` with the parts that its run began with, in place of the default."""
    privacy = config.privacy
    if privacy is None or begun.privacy is None or privacy.parts != _default_parts(vars(config), privacy.pass_seconds):
        return {}
    return {"privacy": privacy.model_copy(update={"parts": begun.privacy.parts})}


def with_private_backprop_defaults(given: dict[str, Any], allows_probe: bool) -> dict[str, Any]:
    """Return the keys of a run that backpropagates, with the batch size and the trainable that privacy calls for.

    Args:
        allows_probe: Whether the run's optimizer and loss can train a linear probe.
    """
    if given.get("privacy") is None:
        return given
    if given.get("batch_size") is None:
        given = given | {"batch_size": _BACKPROP_BATCH_SIZE}
    if given.get("trainable") is None and allows_probe and _suits_a_probe(given):
        given = given | {"trainable": "head"}
    return given


def _suits_a_probe(given: Mapping[str, Any]) -> bool:
    """Return whether the task has a classification head, and the run no key that a linear probe would refuse."""
    memory = given.get("memory")
    kind = memory.get("kind") if isinstance(memory, Mapping) else getattr(memory, "kind", None)
    return (
        issubclass(section_of(given.get("task")), ClassificationTask)
        and kind in (None, "resident")
        and not any(given.get(key) for key in _NOT_FOR_A_PROBE)
    )


def private_probe_defaults(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the learning rate of a private linear probe that backpropagates, and nothing for any other run."""
    classifies = section_of(given.get("task")).classifies
    name = trainable_name(given.get("trainable"), classifies=classifies)
    is_private_probe = given.get("privacy") is not None and TRAINABLES[name].is_linear_probe
    return {"learning_rate": _PROBE_RATE} if is_private_probe else {}


def hiding_key(given: Mapping[str, Any]) -> str | None:
    """Return the key that hides a run's data from all that the run sends or stores, if it has one."""
    return next((name for name in ("sites", "privacy") if given.get(name) is not None), None)
