"""The keys that decide what a run computes. The ledger records them, and they cannot change when it is resumed."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel

from zoray.schema.privacy import begun_privacy
from zoray.schema.run import RunConfig
from zoray.schema.trainables import CORE
from zoray.user_code.functions import short_name, with_models


def as_settled(begun: RunConfig, config: RunConfig) -> RunConfig:
    """Return a run file's configuration with what the run's start has settled, such as `revision` and `dtype: auto`."""
    settled = {"revision": begun.revision, "inherited": begun.inherited} | begun_privacy(begun, config)
    settled["from_adapter_revision"] = begun.from_adapter_revision if config.from_adapter else None
    return config.with_dtype(begun.dtype).model_copy(update=settled)


def fixed_keys(config: RunConfig) -> dict[str, Any]:
    """Return the keys that decide what is computed, flat (`task.max_length`), with JSON values.

    Two runs with the same values on identical hardware have the same ledger. The model and the training data are left
    out, because their digests are compared (`run/identity.py`). `max_steps` is left out if the learning rate does
    not depend on it, so that a run can be lengthened.
    """
    unused = config.unused_keys | (set() if config.from_run else {"from_run", "from_run_step"})
    flat = {name: value for name, value in _flatten(config, "").items() if name not in unused}
    # The ledger spells both `subspace` and `head` as `core`.
    flat = {name.replace("trainable.subspace.", f"trainable.{CORE}."): value for name, value in flat.items()}
    if config.trainable_name == "head":
        flat["trainable"] = CORE
    if config.sites:  # their names and weights, but not their paths
        flat["sites"] = {name: site.weight for name, site in config.sites.items()}
    for name, sizes in config.scheduled_keys.items():
        flat[name] = {str(step): size for step, size in sizes.items()}
    flat |= {f"task.{name}": value for name, value in with_models(config.task, short_name).items()}
    flat["learning_rate"] = config.peak_rate
    warmup_is_a_share = config.warmup and config.warmup_steps < 1
    if config.lr_scheduler_type.startswith("constant") and not warmup_is_a_share:
        del flat["max_steps"]
    return flat


def changed(old: RunConfig, new: RunConfig) -> list[tuple[str, Any, Any]]:
    """Return the fixed keys in which two configurations differ, as (key, old value, new value).

    A key that only one of them has is None in the other.
    """
    if old.estimator != new.estimator:
        return [("estimator", old.estimator, new.estimator)]
    before = fixed_keys(old) | old.scheduled_keys
    after = fixed_keys(new) | new.scheduled_keys
    if "max_steps" in before or "max_steps" in after:
        before["max_steps"] = old.max_steps
        after["max_steps"] = new.max_steps
    keys = dict.fromkeys([*before, *after])
    differences = [(key, before.get(key), after.get(key)) for key in keys if before.get(key) != after.get(key)]
    if not differences and not (old.has_one_size and new.has_one_size) and old.counts_examples != new.counts_examples:
        return [("expected_examples", old.expected_examples, new.expected_examples)]
    return differences


def _flatten(section: BaseModel, prefix: str) -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for name, field in type(section).model_fields.items():
        value = getattr(section, name)
        if field.json_schema_extra != {"fixed": True}:
            continue
        flat |= _flatten(value, f"{prefix}{name}.") if isinstance(value, BaseModel) else {prefix + name: value}
    return flat
