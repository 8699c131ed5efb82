"""`zoray migrate`: a run in Zoray's first format as a run of today, in a new folder.

If today's directions reproduce its weights bit for bit, the new run has all its commits. Otherwise its newest snapshot
is the base model of a new run for the steps that were left.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig

from launch.results.stored import require_model
from launch.terminal.console import plain_console
from zoray.data.base import Task
from zoray.errors import DataError, ModelError, RunError
from zoray.ledger.commits import make_commit
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.header import Header
from zoray.ledger.log import Ledger
from zoray.model.replica import Replica
from zoray.model.weights.digests import base_digest
from zoray.model.weights.peft import merge_lora
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import find, load_tokenizer
from zoray.run.folder import RunFolder
from zoray.run.identity import identify, ledger_header
from zoray.run.snapshot import write
from zoray.run.snapshot_owner import take_for_new_run
from zoray.run.upgrade.first_config import OLD_COMMIT, traits_of_snapshot, translate
from zoray.run.upgrade.first_folder import OldRun, Snapshot
from zoray.run_file.load import from_document
from zoray.run_file.yaml12 import Document
from zoray.schema import RunConfig
from zoray.schema.trainables import BIAS_AND_NORM
from zoray.schema.traits import InheritedConfig
from zoray.step.loading.load import load_model, make_batches
from zoray.step.loading.task import load_task
from zoray.step.recipe import make_recipe
from zoray.step.step import Worker
from zoray.system import files as stores
from zoray.system import presence
from zoray.system.deleting import Proof, remove_tree

_BASE = "base"
"""Folder of the new run with the model that a snapshot was made into."""

_ORIGINAL = "original"
"""Folder of the new run with the old configuration, log and metrics."""


class _NotReproduced(Exception):
    """The reason why the old ledger cannot be carried over."""


def migrate(run: str, to: str | None = None, output_dir: str = "runs", overrides: Sequence[str] = ()) -> RunFolder:
    """Write an old run as a new one, and print what could not be carried over. The old folder is only read.

    Args:
        run: Path of the old run, or its name under `output_dir`.
        to: The new run's folder. Default: NAME-migrated, beside the old one.
        overrides: `key=value` for the new run, such as where the model and the data are on this machine.

    Raises:
        RunError: Neither ledger nor snapshot can be used, or `to` exists.
        ModelError, DataError: The model or the data are missing, or not those of the run.
    """
    # Transformers imports DeepSpeed if it is there, which otherwise warns of a machine without a GPU.
    os.environ.setdefault("DS_ACCELERATOR", "cpu")
    if any(stores.is_uri(place) for place in (run, to or "", output_dir)):
        raise RunError("Runs are migrated between folders.", advice="`zoray copy` then brings the new run to a bucket")
    old = _open(run, output_dir)
    target = Path(to).expanduser().resolve() if to else old.path.with_name(f"{old.path.name}-migrated")
    if target.is_relative_to(old.path):
        raise RunError("The new run would be inside the old one.", where="--to", advice="name another folder")
    data, lost = translate(old.document, old.header)
    data |= {"output_dir": str(target.parent), "run_name": target.name}
    document = Document(old.document.source, data, old.document.lines, spellings=old.document.spellings)
    config = from_document(document, old.path, overrides, complete=True)
    require_model(config)
    task = _open_task(config)
    folder = RunFolder.create(config, target.name)
    try:
        take_for_new_run(folder, config)
        try:
            outcome = _carry_ledger(old, config, task, folder)
        except _NotReproduced as why:
            outcome = _carry_snapshot(old, config, task, folder, str(why), lost)
        lost.append("The digest of the training data: they are tokenized and sampled by today's rules.")
        if config.report_to != "none":
            lost.append("The runs in experiment trackers: further steps are reported to new ones.")
        report = [outcome, "Not carried over:", *(f"  - {text}" for text in (*old.damage, *lost))]
        _copy_records(old, folder)
        folder.log.write_text("\n".join([f"migrated from {old.path}", *report, ""]))
    except BaseException as error:
        remove_tree(folder.path, Proof.made(folder.path), ignore_errors=True)
        if isinstance(error, OSError):
            advice = getattr(error, "advice", "name a folder with room for the model: --to FOLDER")
            raise RunError(f"The run cannot be migrated: {error}.", where=str(target), advice=advice) from error
        raise
    commands = (f"  zoray {verb} {folder.reference}" for verb in ("verify", "resume"))
    plain_console().print("\n".join([f"{old.path.name} is migrated to {folder.path}", *report, *commands]))
    return folder


def _open(run: str, output_dir: str) -> OldRun:
    meant = RunFolder.meant_by(run, output_dir)
    # `RunFolder.find` refuses an old run, and says what is wrong with any other place.
    folder = RunFolder(meant.path.resolve()) if presence.is_file(meant.config_path) else RunFolder.find(run, output_dir)
    folder.require_ledger()
    return OldRun(folder.path, {int(row["step"]): str(row["digest"]) for row in folder.rows("digests")})


def _open_task(config: RunConfig) -> Task[Any]:
    try:
        return load_task(config, load_tokenizer(config.model_keys))
    except DataError as error:
        advice = f"{error.advice or ''} If the data are elsewhere, add task.train=PATH task.eval=PATH."
        raise DataError(error.what, where=error.where, advice=advice.strip()) from error


def _initial_replica(config: RunConfig, task: Task[Any]) -> tuple[Replica, Header]:
    """Return a replica at step 0, and the header of its ledger."""
    model = load_model(config, num_labels=task.num_labels, id2label=task.id2label)
    replica = Replica(model, config.seed, objective=task.objective)
    with quiet():
        prepared = Worker(make_recipe(config), replica, make_batches(config, task, model)).prepare()
    return replica, ledger_header(config, identify(replica, task.digest, config), task, prepared=prepared)


def _carry_ledger(old: OldRun, config: RunConfig, task: Task[Any], folder: RunFolder) -> str:
    """Write the old commits as today's, and replay them to every digest that the old replicas recorded."""
    if any(commit.coefficients is None for commit in old.commits):
        raise _NotReproduced("its steps also move along the directions of earlier ones (momentum)")
    replica, header = _initial_replica(config, task)
    if not old.has_directions_of(replica.layout):
        kind = old.header["mathematics"]["direction.kind"]
        rank = old.header["mathematics"]["direction.rank"]
        if (kind, rank) == ("rank", 1):
            raise _NotReproduced("its directions move other weights than today's")
        raise _NotReproduced(f"its directions (kind {kind}, rank {rank}) do not exist any more")
    if header["identity"]["base"] != old.header["identity"]["base"]:
        raise _NotReproduced("its weights at step 0 are not those that this machine loads")
    end = len(old.commits)
    digests = {step: digest for step, digest in old.digests.items() if step <= end}
    with Ledger.create(folder.ledger, header) as ledger:
        for step, (eta, decay, loss, coefficients) in enumerate(old.commits):
            ledger.append(make_commit(step, eta, decay, loss, coefficients or (), ledger.head))
        for step in sorted(digests):
            for commits in ledger.chunks(replica.step, step):
                replica.apply(commits)
            if f"{replica.digest():016x}" != digests[step]:
                remove_tree(folder.ledger, Proof.made(folder.path))
                raise _NotReproduced(f"a replay gives other weights than its replicas had at step {step}")
    if replica.step:
        write(folder.snapshots_of(config), replica)
    for step, digest in digests.items():
        folder.append("digests", {"step": step, "digest": digest})
    for row in RunFolder(old.path).rows("steps"):
        if row["step"] < end:
            folder.append("steps", row)
    for row in RunFolder(old.path).rows("evaluations"):
        if row["step"] <= end:
            folder.append("evaluations", _evaluation_row(row))
    _write_state(folder, replica, end, done=end >= config.max_steps)
    checked = f"A replay gives the weights that its replicas had at step {replica.step}."
    unchecked = "It recorded no digest to compare the weights with."
    return f"Carried over: all {end} commits of its ledger, and its metrics. {checked if replica.step else unchecked}"


def _evaluation_row(row: dict[str, Any]) -> dict[str, Any]:
    """Add the sums that today's rows have to an old row, which has only means and a standard error."""
    count = row["count"]
    loss = row["loss"]
    squares = count * loss**2 + row["standard_error"] ** 2 * count * (count - 1)
    sums = Evaluation(count * loss, squares, count, row["correct"], count * row.get("score", 0.0), ())
    return row | sums.columns()


def _carry_snapshot(
    old: OldRun, config: RunConfig, task: Task[Any], folder: RunFolder, why: str, lost: list[str]
) -> str:
    """Make the newest snapshot the base model of a run without commits, which goes on where the snapshot was taken."""
    by_old_commit = f"`zoray export` of commit {OLD_COMMIT}"
    with old.newest_snapshot() as snapshot:
        if snapshot is None:
            raise RunError(
                " ".join([f"The ledger cannot be replayed: {why}. There is no snapshot to use instead.", *old.damage]),
                where=str(old.path),
                advice=f"write its model with {by_old_commit}, and name that as the model of a new run",
            )
        step = snapshot.step
        _write_base(old, snapshot, config, task, folder.path / _BASE, lost)
    steps_left = config.max_steps - step
    changes: dict[str, Any] = {"model": str(folder.path / _BASE), "revision": None}
    changes["inherited"] = InheritedConfig(traits=traits_of_snapshot(sorted(config.traits)))
    if steps_left > 0:
        changes |= {"max_steps": steps_left, "learning_rate": config.rate_at(step)}
    config = config.model_copy(update=changes)
    replica, header = _initial_replica(config, load_task(config, load_tokenizer(config.model_keys)))
    # Relative to the run's folder, which can then be moved.
    folder.write_config(config.model_copy(update={"model": _BASE}))
    folder.append("digests", {"step": 0, "digest": f"{replica.digest():016x}"})
    Ledger.create(folder.ledger, header).close()
    _write_state(folder, replica, 0, done=False)
    lost.insert(0, f"The ledger, because {why}. Steps before {step} cannot be exported or verified.")
    end = len(old.commits)
    if end > step:
        lost.insert(1, f"The last {end - step} of its {end} steps, which no snapshot has. {by_old_commit} has them.")
    more = "the steps that were left" if steps_left > 0 else "as many steps as before"
    return (
        f"Carried over: the weights of step {step}, as the base model (in {_BASE}/) of a new run; and its metrics, "
        f"in {_ORIGINAL}/metrics. The new run counts from 0, and has {more}: {config.max_steps}."
    )


def _write_base(
    old: OldRun, snapshot: Snapshot, config: RunConfig, task: Task[Any], path: Path, lost: list[str]
) -> None:
    """Write the old run's model with the weights of a snapshot, adapters merged."""
    model: Any = load_model(config, num_labels=task.num_labels, id2label=task.id2label)
    parameters = dict(model.named_parameters())
    has_adapters = config.trainable_name == "lora"
    not_its_model = ModelError(
        f"{config.model} is not the model that the run began with.", where="model", advice="add model=FOLDER"
    )
    is_same = f"{base_digest(model) % 2**64:016x}" == old.header["identity"]["base"]
    if not is_same and parameters.keys() - snapshot.weights.keys():
        if not has_adapters and task.num_labels is None:
            raise not_its_model
        lost.append(
            f"The check that {config.model} is the model that the run began with. The digest differs, as it also does "
            "where another kind of CPU initializes the adapters or the head. Compare `zoray eval` with the "
            "old metrics."
        )
    with torch.no_grad():
        for name, values in snapshot.weights.items():
            parameter = parameters.get(name)
            if parameter is None or (parameter.numel(), parameter.dtype) != (values.numel(), values.dtype):
                raise not_its_model
            parameter.copy_(values.view(parameter.shape))
    if has_adapters:
        model = merge_lora(model)
        lost.append("The adapter by itself: it is merged into the base model, and further steps train a new one.")
    if task.num_labels and config.trainable == BIAS_AND_NORM:
        lost.append("The head is part of the base model, so further steps train only its bias.")
    # Training turns the KV cache off.
    original = AutoConfig.from_pretrained(**find(config.model_keys))
    if hasattr(original, "use_cache"):
        model.config.use_cache = original.use_cache
    with quiet():
        model.save_pretrained(path)
        load_tokenizer(config.model_keys).save_pretrained(path)


def _write_state(folder: RunFolder, replica: Replica, step: int, done: bool) -> None:
    state = {"state": "done" if done else "stopped", "step": step, "text": "migrated from an earlier format"}
    folder.write_state({**state, "trainable": replica.layout.numel})


def _copy_records(old: OldRun, folder: RunFolder) -> None:
    for path in (old.path / "config.yaml", old.path / "log.txt", *old.path.glob("metrics/*.jsonl")):
        if presence.exists(path):
            copy = folder.path / _ORIGINAL / path.relative_to(old.path)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)
