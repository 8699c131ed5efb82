"""The smallest valid configurations, for tests of a model, a task or a run's folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.paths import MODEL
from zoray._core.schema import RunConfig


def model_config(model: Path | str, kind: str = "causal_lm", **keys: Any) -> RunConfig:
    task = {"kind": kind, "train": "t", "max_length": 16, **keys.pop("task", {})}
    return RunConfig.model_validate({"model": str(model), "max_steps": 1, "task": task, **keys})


def task_config(task: dict[str, Any], **keys: Any) -> RunConfig:
    return RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "task": {"max_length": 16, **task}, **keys})


def folder_config(output: Path, **keys: Any) -> RunConfig:
    task = {"kind": "causal_lm", "train": "t"}
    return RunConfig.model_validate({"model": "m", "max_steps": 1, "task": task, "output_dir": str(output), **keys})
