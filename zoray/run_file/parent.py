"""Fills in the keys of a run that begins from another run's model, its parent: `from_run`.

A parent that has trained an adapter gives `from_adapter` and its base `model`, and any other a whole `model`. From then
on the run is like one whose file names those. `launch.results.parent` exports them, where the parent is.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from zoray.errors import ConfigError
from zoray.run_file.yaml12 import Document
from zoray.schema import RunConfig

TakeParent = Callable[[Mapping[str, Any]], Mapping[str, Any]]
"""A function from the unchecked keys of a run file to the keys that its parent decides."""

_FROM_MODEL = ("model", "learning_rate", "epsilon", "warmup_steps", "warmup_ratio")
"""Keys whose defaults depend on the parent."""


def follow_parent(document: Document, take_parent: TakeParent) -> None:
    """Complete a new run that has `from_run`.

    Raises:
        ConfigError: It names an adapter too, or the parent cannot be continued.
    """
    data = document.data
    if type(data.get("from_run")) in (int, float) and ("from_run",) in document.spellings:
        data["from_run"] = document.spellings.pop(("from_run",))
    if data.get("from_run") is None:
        return
    if data.get("from_adapter") is not None:
        what = "from_run and from_adapter both say what the run begins from."
        raise ConfigError(what, where=document.where(("from_adapter",)), advice="Leave one of them out.")
    step = data.get("from_run_step")
    is_valid = isinstance(data["from_run"], str) and data["from_run"] and (step is None or _is_step(step))
    try:
        data.update(take_parent(data) if is_valid else unopened(data))  # validation reports the others
    except ConfigError as error:
        if error.where in data:
            error.where = document.where((error.where,))
        raise


def _is_step(value: object) -> bool:
    return type(value) is int and value >= 0


def unopened(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return a `model` that does not exist. The keys can then be checked, and nothing runs without the parent."""
    return {"model": f"./from_run/{keys['from_run']}"}


def on_cluster(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Leave the parent to a cluster's head. A base model that the file names is uploaded, and sizes the pods."""
    return unopened(keys) if keys.get("model") is None else {}


def as_begun(begun: RunConfig) -> TakeParent:
    """Return what gives a run file the keys that its run has got at its start. The parent may be gone."""

    def take(keys: Mapping[str, Any]) -> dict[str, Any]:
        stored = begun.model_dump(mode="json")
        taken = {key: stored[key] for key in ("model", "revision", "from_adapter")}
        taken |= {key: stored[key] for key in ("quantization",) if key not in keys}
        return taken | {key: stored[key] for key in ("from_run_step",) if keys.get(key) is None}

    return take


def without_parents_keys(keys: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys for a cluster without the defaults that a parent may change. `given` has the file's own keys."""
    if keys.get("from_run") is None:
        return keys
    left_out = {key for key in _FROM_MODEL if given.get(key) is None} | ({"quantization"} - given.keys())
    keys = {key: value for key, value in keys.items() if key not in left_out}
    if given.get("trainable") is None or (isinstance(keys["trainable"], dict) and "lora" in keys["trainable"]):
        keys["trainable"] = given.get("trainable")  # an adapter keeps its own rank and layers
    of_tokenizer = {"max_length", "skip_long_chats"} - given["task"].keys()
    return keys | {"task": {key: value for key, value in keys["task"].items() if key not in of_tokenizer}}
