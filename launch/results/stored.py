"""A stored run: its configuration, its task, and its weights at any step, replayed from the base model."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any

import torch

from actors.replica.redaction import redacted_unless_terminal
from launch.policy import policy_of
from launch.results.host_memory import require_room, weight_bytes
from launch.terminal.console import plain_console, size
from launch.watching.log import open_ledger
from zoray.data.base import Task
from zoray.data.parts.with_run import RunTokens
from zoray.data.preparation import Preparation
from zoray.errors import DataError, LedgerError, ModelError, ResourceError, RunError
from zoray.ledger.floor import FOLDER, SPARE
from zoray.ledger.header import Header
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import CONFIG
from zoray.model.replica import Replica
from zoray.model.weights.mapped import GO_TO_FILES
from zoray.model.weights.source import find
from zoray.run.folder import RunFolder
from zoray.run.identity import RESPELLED_ADAPTER, check_adapter, check_base, check_settings, identify_adapter
from zoray.run.kept_inputs import copy_of, keep, with_kept_adapter, with_kept_tokenizer
from zoray.run.model_settings import read_settings
from zoray.run.only_copy import SnapshotError
from zoray.run.retention import Shelf
from zoray.run.snapshot import load_weights, replay
from zoray.run_file.file_forms import with_held_out_forms
from zoray.schema import RunConfig
from zoray.schema.fixed import changed, fixed_keys
from zoray.schema.section import listed, named
from zoray.schema.tasks.supervised import LabelWordsTask
from zoray.schema.traits import Trait
from zoray.shards.disk import loading_to_disk
from zoray.step.loading.adapter import adapter_replica
from zoray.step.loading.drawn_adapters import as_drawn
from zoray.step.loading.load import load_model, make_replica
from zoray.step.loading.task import load_task
from zoray.system.devices import free_bytes
from zoray.system.files import exists
from zoray.system.progress import printing_progress

_SPARE_ON_GPU = 2 << 30
"""Bytes of a GPU that the weights must leave for activations and the KV cache."""


def open_run(
    run: str, output_dir: str, quick: bool = True, overrides: Sequence[str] = (), salvages: bool = False
) -> tuple[RunFolder, RunConfig, Ledger]:
    """Open a run for reading, and return its folder, its configuration and its ledger.

    Args:
        quick: Whether to check only the ledger's end (see `Ledger.open`).
        overrides: `key=value` for what does not change the run, such as where its model and its data are.
        salvages: Whether damage to config.yaml or the ledger is only a warning, until a lost commit is read.

    Raises:
        RunError: There is no such run, it has no ledger, or an override would make it another run.
        LedgerError: The ledger is damaged, or config.yaml was edited to compute something else.
    """
    folder = RunFolder.find(run, output_dir, salvages)
    if folder.config_name != CONFIG:
        _warn(f"{CONFIG} is missing, damaged or incomplete: {folder.config_name} is used")
    stored = folder.config()
    config = folder.config(list(overrides)) if overrides else stored
    for key, old, new in changed(stored, config):
        what = f"The run was made with {key} = {old!r}, and cannot be opened with {new!r}."
        advice = "override only where things are: model=, task.train=, task.eval=, snapshot_dir="
        raise RunError(what, where=f"the command line, {key}", advice=advice)
    ledger = _salvaged(folder, config) if salvages else open_ledger(folder, quick)
    keys = fixed_keys(config)
    for key, recorded in sorted(ledger.header["mathematics"].items()):
        if keys.get(key) != recorded:
            text = f"config.yaml says {key} = {keys.get(key)!r}, the ledger was made with {recorded!r}."
            raise LedgerError(text, where=folder.store.locate("config.yaml"), advice="put the old value back")
    return folder, with_kept_tokenizer(folder, with_kept_adapter(folder, config, stored)), ledger


def _salvaged(folder: RunFolder, config: RunConfig) -> Ledger:
    if not folder.store.has_ledger() and not folder.store.has(f"{FOLDER}/{SPARE}"):
        return open_ledger(folder)  # it says why there is none
    # Before the ledger is read: a run in progress records later steps.
    reached = max((row["step"] for row in folder.scan("digests")), default=0)
    ledger = folder.salvaged_ledger()
    if reached > ledger.next_step:
        with suppress(OSError):
            newest = max(Shelf(folder, config).look(reached, None).usable, default=0)
            if newest > ledger.next_step:
                ledger.close()
                ledger = folder.salvaged_ledger(newest)
    for text in ledger.warnings:
        _warn(text)
    if reached > ledger.next_step:
        _warn(f"the run has reached step {reached}, but its ledger ends at step {ledger.next_step}")
    return ledger


def _warn(text: str) -> None:
    plain_console(stderr=True).print(f"warning: {text}")


def ignore_warning(warning: str) -> None:
    """Drop a warning about data, which the run or an earlier reading has given already."""


def add_adapter_copy(target: RunFolder, folder: RunFolder, config: RunConfig, ledger: Ledger) -> None:
    """Give a run, or its copy, the adapter that it has continued if it has kept none, or warn."""
    if config.adapter_keys is None or copy_of(target, "adapter"):
        return
    try:
        if not _check_adapter(config, ledger):
            check_base(ledger.header, base_replica(folder, config, ledger), str(ledger.path))
    except (LedgerError, ModelError, ResourceError) as error:
        _warn(f"{target.name} lacks its first adapter, which an export needs as from_adapter=FOLDER. {error.what}")
        return
    keep(target, "adapter", config.adapter_keys)


def open_for_held_out(run: str, output_dir: str, overrides: Sequence[str]) -> tuple[RunFolder, RunConfig, Ledger]:
    """Open a run as `open_run` does, for a command that only prints. So its held-out data may be private."""
    policy = policy_of(RunFolder.find(run, output_dir).config())
    return open_run(run, output_dir, overrides=[*overrides, *policy.allow_held_out()])


def require_model(config: RunConfig) -> None:
    """Raise ModelError if the run's base model is not where the run had it."""
    try:
        find(config.model_keys, weights=False)
    except ModelError as error:
        advice = f"If the run's base model is elsewhere, add model=FOLDER to the command. {error.advice}"
        raise ModelError(error.what, where=error.where, advice=advice) from error


def base_replica(folder: RunFolder, config: RunConfig, ledger: Ledger) -> Replica:
    """Load a replica of the run's base model, at step 0. Raise ModelError if it cannot be loaded any more."""
    _prepare_loading(config, ledger)
    if not _check_adapter(config, ledger):
        _warn(RESPELLED_ADAPTER)
    goes_to_files = bool(GO_TO_FILES.get() or _fast_disk(config))
    is_on_gpu = config.device == "cuda" and not _obstacle_to_gpu(config)
    if not (goes_to_files or is_on_gpu):
        require_room(folder, config)

    def load() -> Replica:
        with on_disk(config):
            model = load_model(config, **labels_of(ledger), to_gpu=is_on_gpu and not goes_to_files)
        if is_on_gpu:
            torch.nn.Module.to(model, "cuda")  # transformers' own `to` refuses some quantized models
        return make_replica(config, model, folder.read_trainable_file(ledger))

    if Trait.LIBRARY_INITIALIZATION in config.traits and config.trainable_name == "lora":
        return as_drawn(load, ledger.header["identity"]["base"])
    return load()


def replica_without_base(folder: RunFolder, config: RunConfig, ledger: Ledger) -> Replica | None:
    """Return a replica at step 0 that has only the run's adapter, or None if that depends on the base weights."""
    _prepare_loading(config, ledger)
    if not _check_adapter(config, ledger):
        return None
    replica = adapter_replica(config, labels_of(ledger), folder.read_trainable_file(ledger))
    # Only the checkpoint tells whether a pooler is new, or which dtypes its own quantization gives.
    return replica if replica and replica.layout.identity == ledger.header["identity"]["layout"] else None


def _check_adapter(config: RunConfig, ledger: Ledger) -> bool:
    return check_adapter(ledger.header, identify_adapter(config), str(ledger.path))


def _prepare_loading(config: RunConfig, ledger: Ledger) -> None:
    from transformers.utils import logging

    require_model(config)
    check_settings(ledger.header, read_settings(config.model_keys), str(ledger.path))
    logging.set_verbosity_error()  # type: ignore[no-untyped-call]
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]


def labels_of(ledger: Ledger) -> dict[str, Any]:
    """Return the run's classes, as the arguments `num_labels` and `id2label` of `load_model`."""
    labels = ledger.header["labels"]
    names = {int(key): name for key, name in (labels["id2label"] or {}).items()}
    return {"num_labels": labels["num_labels"], "id2label": names or None}


def on_disk(config: RunConfig) -> AbstractContextManager[None]:
    """Return a context in which models load to `memory.nvme_path`, if the run and this machine have one."""
    path = _fast_disk(config)
    return loading_to_disk(path) if path else nullcontext()


def _fast_disk(config: RunConfig) -> str | None:
    path = config.memory.nvme_path
    return path if path and Path(path).expanduser().is_dir() else None


def _obstacle_to_gpu(config: RunConfig) -> str | None:
    """Return why the whole model cannot be on a GPU of this machine, or None."""
    if not _has_gpu():
        return "this machine has no GPU"
    needed = weight_bytes(config) + _SPARE_ON_GPU
    free = free_bytes(torch.device("cuda"))
    return f"it needs {size(needed)} on a GPU, and {size(free)} are free" if needed > free else None


def open_task(config: RunConfig, ledger: Ledger, tokenizer: Any, run: str = "") -> Task[Any]:
    """Open the run's task, with the tokens that are stored at its address `run`.

    Raises:
        DataError: The data are not where the run had them.
        LedgerError: The training data have changed, and prompts or classes are made of them.
    """
    preparation = Preparation(RunTokens(run, may_write=False) if run else None)
    try:
        with redacted_unless_terminal(config), printing_progress(config.hides_data):
            task = load_task(with_held_out_forms(config), tokenizer, for_training=False, preparation=preparation)
    except DataError as error:
        section = policy_of(config).data_section()
        paths = {f"{section}.train": config.task.train, f"{section}.eval": config.task.eval}
        missing = [f"{key}=PATH" for key, path in paths.items() if not all(map(exists, listed(path)))]
        if not missing:
            raise
        advice = f"If the run's data are elsewhere, add {' '.join(missing)} to the command."
        raise DataError(error.what, where=error.where, advice=f"{advice} {error.advice or ''}".strip()) from error
    classes = {str(number): name for number, name in (task.id2label or {}).items()}
    before = ledger.header["labels"]
    same = (task.num_labels, classes) == (before["num_labels"], before["id2label"] or {})
    if has_examples(config):
        same &= _has_examples_of_run(task, ledger.header)
    if not same:
        what = "The training data have changed since the run, which takes its prompts or classes from them."
        raise LedgerError(what, where=named(config.task.train), advice="name the old data: task.train=PATH")
    return task


def _has_examples_of_run(task: Task[Any], header: Header) -> bool:
    """Return whether the few-shot examples are the run's, as far as its header tells. Warn if it cannot tell."""
    if digest := header["identity"]["data"]:
        return task.digest == digest
    if "prompt" in header:
        return bool(getattr(task.encoder.task, "prompt", None) == header["prompt"])
    if task.digest not in header["former_data"].values():
        _warn("the run has not recorded its few-shot examples. They are right only if its training data are unchanged")
    return True


def has_examples(config: RunConfig) -> bool:
    """Return whether prompts begin with few-shot examples from the training data."""
    return isinstance(config.task, LabelWordsTask) and bool(config.task.examples)


def place_of(replica: Replica) -> str:
    """Return the device of a replica's trained weights."""
    return next(parameter for parameter in replica.model.parameters() if parameter.requires_grad).device.type


def require_step(ledger: Ledger, step: int | None) -> None:
    """Raise RunError if the run has no such step. None is its last one."""
    if step is not None and not 0 <= step <= ledger.next_step:
        advice = f"give a step from 0 to {ledger.next_step}"
        raise RunError(f"The run has no step {step}.", where=str(ledger.path), advice=advice)


def restore(folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None = None) -> Replica:
    """Return a replica with a run's weights at a step (by default the last one), replayed from the nearest snapshot."""
    require_step(ledger, step)
    if config.device == "cuda" and (obstacle := _obstacle_to_gpu(config)):
        _warn(f"the model runs on the CPU, which is far slower than the run's GPUs: {obstacle}")
    replica = base_replica(folder, config, ledger)
    advance(replica, folder, config, ledger, step)
    return replica


def advance(replica: Replica, folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None) -> None:
    """Bring a replica from step 0 to a step. An adapter is replayed on a GPU, also if its base model is not there."""
    adapter = None
    if replica.has_base and place_of(replica) == "cpu" and _has_gpu():
        adapter = replica_without_base(folder, config, ledger)
    if adapter is None or adapter.digest() != replica.digest():
        replay(replica, ledger, folder.snapshots_of(config), folder.agreed_digests(ledger), step)
        return
    check_base(ledger.header, replica, str(ledger.path))
    advance(adapter, folder, config, ledger, step)
    trained = {shard.spec.name: shard.values for shard in adapter.shards()}
    replica.load(lambda spec, start, stop: trained[spec.name][start:stop], adapter.step, adapter.moments)


def advance_weights(replica: Replica, folder: RunFolder, config: RunConfig, ledger: Ledger, step: int) -> str:
    """Do as `advance`, also if the step's moments are damaged, and return its digest (hex). No commit may follow."""
    try:
        advance(replica, folder, config, ledger, step)
    except SnapshotError:
        if ledger.floor is None or not load_weights(replica, ledger, folder.snapshots_of(config), step):
            raise
        _warn(f"the snapshot of step {step} is damaged, but its weights are intact")
        return ledger.floor.digests[step]
    return f"{replica.digest():016x}"


def _has_gpu() -> bool:
    return torch.cuda.is_available()
