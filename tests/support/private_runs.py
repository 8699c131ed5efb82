"""Run files of private runs on the tiny model, and their data."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch

from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from zoray.model.forward.batch import Batch
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml
from zoray.schema import RunConfig
from zoray.step.gradients.curator import Curator
from zoray.step.gradients.private import gradient_alone
from zoray.step.loading.task import load_task


def notes(numbers: Iterable[int]) -> list[dict[str, Any]]:
    """Return different rows, of which three belong to one patient."""
    return [{"text": f"{number} is a note", "label": number % 2, "patient": number // 3} for number in numbers]


def write_rows(path: Path, rows: Iterable[dict[str, Any]]) -> str:
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def run_file(folder: Path, privacy: Any = (), task: Any = (), **keys: Any) -> Path:
    """Write a run of four steps with the key `key`. Without sites, it reads `rows.jsonl`."""
    train = {} if "sites" in keys else {"train": str(folder / "rows.jsonl")}
    settings = {
        "model": str(MODEL),
        "task": {"kind": "classification", "labels": ["bad", "good"], "max_length": 16, **train, **dict(task)},
        "privacy": {"epsilon": 3, "key": str(folder / "key"), **dict(privacy)},
        "optimizer": "adamw",
        "trainable": "lora",
        "batch_size": 8,
        "max_steps": 4,
        "output_dir": str(folder / "runs"),
        **keys,
    }
    path = folder / "run.yaml"
    path.write_text(dump_yaml(settings))
    return path


def configure(folder: Path, privacy: Any = (), task: Any = (), **keys: Any) -> RunConfig:
    return load(run_file(folder, privacy, task, **keys))


def curator_of(config: RunConfig) -> Curator:
    return Curator(config, load_task(config, load_tokenizer(config)))


def vectors(run: LocalRun, examples: list[Batch]) -> list[torch.Tensor]:
    """Return what the run clips of these examples, as rows of matrices."""
    recipe = run.worker.recipe
    return list(recipe.estimator.vectors(run.replica, recipe.source, examples))


def alone(run: LocalRun, example: Batch) -> torch.Tensor:
    """Return an example's gradient from a backward pass of its own."""
    recipe = run.worker.recipe
    return gradient_alone(recipe.estimator.inner, run.replica, recipe.source, example)


def shares_passes(run: LocalRun) -> bool:
    return getattr(run.worker.recipe.estimator, "together", None) is not None
