"""The smallest valid configurations, for tests of a model, a task or a run's folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.paths import MODEL
from zoray.schema import RunConfig
from zoray.schema.traits import Trait


def by_spsa(keys: dict[str, Any]) -> dict[str, Any]:
    """Return a run's keys with a method of SPSA, which trains all weights, unless they name a method or a recipe."""
    trainable = keys.get("trainable")
    names = set(trainable) if isinstance(trainable, dict) else {trainable}
    is_chosen = keys.keys() & {"method", "find_rate", "optimizer", "loss"} or keys.get("estimator") == "backprop"
    if is_chosen or names & {"calibrated", "head", "subspace", "core"}:
        return keys
    return {"method": "evolution" if keys.get("task", {}).get("kind") == "reward" else "curvature", **keys}


def inheriting(*traits: Trait) -> dict[str, Any]:
    """Return the key of a stored run that began with these traits. A new run file refuses it."""
    return {"inherited": {"traits": [trait.value for trait in traits]}} if traits else {}


def with_traits(config: RunConfig, *traits: Trait) -> RunConfig:
    """Return the configuration of a stored run that has these keys, and began with these traits."""
    return RunConfig.model_validate(config.model_dump() | inheriting(*traits))


def model_config(model: Path | str, kind: str = "causal_lm", **keys: Any) -> RunConfig:
    task = {"kind": kind, "train": "t", "max_length": 16, **keys.pop("task", {})}
    return RunConfig.model_validate(by_spsa({"model": str(model), "max_steps": 1, "task": task, **keys}))


def task_config(task: dict[str, Any], **keys: Any) -> RunConfig:
    task = {"max_length": 16, **task}
    return RunConfig.model_validate(by_spsa({"model": str(MODEL), "max_steps": 1, "task": task, **keys}))


def folder_config(output: Path, **keys: Any) -> RunConfig:
    base = {"model": "m", "max_steps": 1, "task": {"kind": "causal_lm", "train": "t"}, "output_dir": str(output)}
    return RunConfig.model_validate(base | by_spsa(keys))
