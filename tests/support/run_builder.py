"""A finished run on disk, made by driving the core directly: what a coordinator and its replicas leave, without Ray."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn

from tests.support.configs import with_traits
from tests.support.local_run import LocalRun
from tests.support.snapshots import save
from tests.support.tiny_models import SENTENCES, make_model
from zoray.data.base import Task
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.log import Ledger
from zoray.model.replica import Replica
from zoray.run.folder import RunFolder
from zoray.run.identity import identify, ledger_header
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml
from zoray.schema import RunConfig
from zoray.schema.traits import Trait
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.batches import Batches

_SPSA = {"directions": 4, "per_direction_batch_size": 2, "learning_rate": 1e-2, "method": "mezo"}
_BACKPROP = {"optimizer": "muon", "batch_size": 4, "per_pass_batch_size": 2, "bytes_per_step": 4000}
_ADAMW = {"batch_size": 4, "per_pass_batch_size": 2}


@dataclass(frozen=True)
class BuiltRun:
    """A run, and what its replicas knew at the end.

    Attributes:
        digests: digest of the weights by step, 0 to the last.
        replica: at the last step.
        evaluations: of the held-out data, by step.
    """

    folder: RunFolder
    config: RunConfig
    digests: dict[int, int]
    replica: Replica
    evaluations: dict[int, Evaluation]

    @property
    def name(self) -> str:
        return self.folder.name

    @property
    def output_dir(self) -> str:
        return str(self.folder.path.parent)

    @property
    def model(self) -> nn.Module:
        return self.replica.model


def write_data(folder: Path, kind: str, rows: int = 24) -> dict[str, str]:
    """Training and held-out data of a kind of task, as JSONL; returns the keys `train` and `eval` of the task."""
    paths = {}
    for part in ("train", "eval"):
        path = folder / f"{part}.jsonl"
        lines: list[dict[str, Any]] = [{"text": SENTENCES[i % len(SENTENCES)]} for i in range(rows)]
        if kind == "classification":
            for i, line in enumerate(lines):
                line["label"] = ("bad", "good")[i % 2]
        path.write_text("".join(json.dumps(line) + "\n" for line in lines))
        paths[part] = str(path)
    return paths


def write_config(
    folder: Path, model: str = "gpt2", kind: str = "causal_lm", base: str | None = None, **keys: Any
) -> Path:
    """A model, data and a configuration file for them under a folder; `keys` override those of the configuration.

    `base`: a model there is already.
    """
    classifier = kind == "classification" and "prompt" not in keys.get("task", {})
    head = {"head": "classification"} if classifier else {}
    folder.mkdir(exist_ok=True)
    data = {**write_data(folder, kind), "score_trained_rows": True}  # both files have the same rows
    settings: dict[str, Any] = {
        "model": base or str(make_model(model, folder / "base", **head)),
        "task": {"kind": kind, **data, "max_length": 8, **keys.pop("task", {})},
        "max_steps": 6,
        **(_ADAMW if "optimizer" in keys else _BACKPROP if keys.get("estimator") == "backprop" else _SPSA),
        "lr_scheduler_type": "constant",
        "output_dir": str(folder / "runs"),
        "run_name": "tiny",
        **keys,
    }
    path = folder / "tiny.yaml"
    path.write_text(dump_yaml(settings))
    return path


def build_run(
    folder: Path,
    model: str = "gpt2",
    kind: str = "causal_lm",
    *,
    digest: bool = True,
    snapshots: tuple[int, ...] = (),
    traits: tuple[Trait, ...] = (),
    **keys: Any,
) -> BuiltRun:
    """Run all steps of `write_config`'s configuration in this process and leave the folder of a finished run.

    Args:
        folder: the base model, the data and runs/tiny come under it.
        model: kind of tiny model.
        kind: of the task.
        digest: record the digest of the last step, as a run does that ends in order.
        snapshots: steps to save snapshots of.
        traits: with which an earlier release would have begun it.
        keys: of the configuration.
    """
    path = write_config(folder, model, kind, **keys)
    config = with_traits(load(path), *traits) if traits else load(path)
    return fill_run(RunFolder.create(config, path.stem), config, digest, snapshots)


def fill_run(run: RunFolder, config: RunConfig, digest: bool = True, snapshots: tuple[int, ...] = ()) -> BuiltRun:
    """Run all steps in this process, and write them into a new run's folder. `build_run` describes the arguments."""
    run.log.write_text("done: all steps are committed\n")
    local = LocalRun(config)
    task, replica, batches = local.task, local.replica, local.batches
    run.write_trainable_file(local.trainable_file)
    prepared = local.header
    header = ledger_header(config, identify(replica, task.digest, config), task, local.trainable_file, prepared)
    digests, evaluations = {0: replica.digest()}, {0: _evaluate(run, replica, task, batches)}
    with Ledger.create(run.ledger, header) as ledger:
        for update in local.updates(ledger.genesis):
            ledger.append(update.commit)
            _record(run, config, update)
            digests[replica.step] = replica.digest()
            if replica.step in snapshots:
                save(run.snapshots_of(config), replica)
    evaluations[replica.step] = _evaluate(run, replica, task, batches)
    if digest:
        run.append("digests", {"step": replica.step, "digest": f"{digests[replica.step]:016x}"})
    return BuiltRun(run, config, digests, replica, evaluations)


def _record(run: RunFolder, config: RunConfig, update: StepUpdate) -> None:
    step = update.commit.step
    slope = math.sqrt(sum(g * g for g in update.slopes) / len(update.slopes))
    split = {"seconds": 0.25, "probe_seconds": 0.2, "commit_seconds": 0.01, "wait_seconds": 0.04}
    row = {"step": step, "loss": update.commit.loss, "learning_rate": config.rate_at(step), "gradient_rms": slope}
    run.append("steps", row | split)


def _evaluate(run: RunFolder, replica: Replica, task: Task, batches: Batches) -> Evaluation:
    parts = [replica.evaluate(batches.of_evaluation(shard)).summary() for shard in range(task.eval_batches)]
    found = Evaluation.total(parts)
    row = {"loss": found.loss, "standard_error": found.standard_error, "accuracy": found.accuracy, "score": found.score}
    run.append("evaluations", {"step": replica.step, **row, **asdict(found)})
    return found


def weights(model: nn.Module) -> dict[str, torch.Tensor]:
    """Copies of all weights by name."""
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}
