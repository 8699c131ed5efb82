"""The table `scaling` of a run: what `zoray scale` has asked for, so that later jobs go on at that size.

A row has a `step` and the keys that it changes. Null returns a key to the configuration's value. Unlike a file, a table
never makes the coordinator wait for a bucket.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from typing import Any

from zoray._core.config.load import with_memory
from zoray._core.runs import RunFolder
from zoray._core.schema import RunConfig

_KEYS = ("replicas", "memory")


def record_scaling(folder: RunFolder, step: int, replicas: int, memory: str | None) -> None:
    """Record a request of `zoray scale`.

    Args:
        memory: The section `memory` as YAML, or None if the request keeps it.
    """
    row: dict[str, object] = {"step": step, "replicas": replicas}
    if memory:
        row["memory"] = memory
    folder.append("scaling", row)


def scaled(folder: RunFolder, config: RunConfig, given: Collection[str] = ()) -> RunConfig:
    """Return the configuration that continues a run, with what `zoray scale` has set and nothing has replaced since.

    Args:
        config: The configuration as the user gives it now. It wins where it differs from the run's own.
        given: Keys that win even if they have the value that the run began with.
    """
    # In this order: a job that starts meanwhile calls `forget_replaced` before it writes config.yaml.
    replaced = _replaced(folder, config, given)
    values = {key: value for key, value in _remembered(folder).items() if key not in replaced}
    if "memory" in values:
        config = with_memory(config, values["memory"])
    return config.model_copy(update={"replicas": values.get("replicas", config.replicas)})


def forget_replaced(folder: RunFolder, step: int, config: RunConfig, given: Collection[str] = ()) -> None:
    """Forget what `scaled` ignores. Call it with the run's lock, before `config` becomes the run's own."""
    folder.forget("scaling", after=sys.maxsize)  # a row that a crash has cut short would spoil the next
    if keys := _replaced(folder, config, given) & _remembered(folder).keys():
        folder.append("scaling", {"step": step, **dict.fromkeys(sorted(keys))})
        folder.store.flush()


def _replaced(folder: RunFolder, config: RunConfig, given: Collection[str]) -> set[str]:
    own = folder.config()
    return {key for key in _KEYS if key in given or getattr(config, key) != getattr(own, key)}


def _remembered(folder: RunFolder) -> dict[str, Any]:
    latest = {key: row[key] for row in folder.scan("scaling") for key in _KEYS if key in row}
    return {key: value for key, value in latest.items() if value is not None}
