"""The configuration of a run from before release 0.2.0 in today's keys, and what of it is lost."""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy
from typing import Any

from zoray.errors import RunError
from zoray.run.upgrade.changes import MODEL_TRAITS, upgrade_config
from zoray.run_file.yaml12 import Document
from zoray.schema.prompt import columns
from zoray.schema.traits import Trait

OLD_COMMIT = "d59b0b2"
"""The commit that wrote these runs."""

_DROPPED: dict[str, Any] = {
    "attn_implementation": None,
    "digest_every": None,
    "directions_per_batch": 1,
    "estimator": "spsa",
    "eval_on_start": True,
    "head": "auto",
    "logging_steps": 10,
    "max_projected_gradient": None,
    "max_skipped_steps": 5,
    "optimizer.beta2": 0.9,
    "optimizer.max_directions": None,
    "optimizer.momentum": 0.0,
    "optimizer.momentum_window": None,
    "optimizer.nesterov": False,
    "optimizer.shaping": "none",
    "direction.kind": "rank",
    "direction.rank": 1,
    "per_device_eval_batch_size": 32,
    "save_total_limit": None,
    "signs": "auto",
    "split_signs": False,
    "start_timeout": 120.0,
    "task.dev_samples": None,
    "task.eval_samples": None,
    "task.k_shot": None,
    "task.num_labels": None,
    "task.sample_seed": 0,
    "task.train_samples": None,
    "trainable.lora.bias": "none",
    "trainable.lora.init_lora_weights": "default",
    "warmup_ratio": 0.0,
    "warmup_steps": 0,
}
"""Keys that are gone, each with the value at which nothing is lost."""

_METHODS = {"curvature": "curvature", "none": "mezo", "loss_deviation": "fzoo"}
"""Today's `method` for each value of the old `optimizer.normalize`."""


def translate(old: Document, header: Any) -> tuple[dict[str, Any], list[str]]:
    """Return today's keys for an old configuration, and a sentence for each setting that they do not have.

    Raises:
        RunError: What the run trained does not exist any more.
    """
    data = deepcopy(old.data)
    _require_trainable(data, old)
    lost: list[str] = []
    for name, neutral in _DROPPED.items():
        *sections, key = name.split(".")
        section = data
        for inner in sections:
            section = section[inner] if isinstance(section.get(inner), dict) else {}
        value = section.pop(key, neutral)
        if value != neutral:
            lost.append(f"{name}: {value} does not exist any more; further steps are made without it.")
    data.pop("direction", None)
    _translate_method(data, lost)
    _translate_trainable(data, lost)
    _translate_task(data["task"], lost)
    _translate_resources(data, lost)
    microbatches = data.pop("microbatches", 1)
    if microbatches > 1:
        data["per_direction_batch_size"] *= microbatches
        lost.append(f"microbatches: {microbatches} is one batch of {data['per_direction_batch_size']} examples.")
    # Such a run initialized its adapters, made its head and joined its prompts as release 0.2.0 did.
    data |= {"data_rules": 1, "model_rules": 1}
    upgrade_config(data, header)
    return data, lost


def traits_of_snapshot(traits: Iterable[Trait]) -> list[Trait]:
    """Return the traits of a run whose base model is made of an old run's snapshot. Its new weights are seeded."""
    return [trait for trait in traits if trait not in MODEL_TRAITS[1]]


def _require_trainable(data: dict[str, Any], old: Document) -> None:
    trainable = data["trainable"] if isinstance(data["trainable"], dict) else {}
    keys: tuple[str, ...] = ("trainable",)
    if "prefix" in trainable:
        what = "The run trained a prefix, which today's Zoray can neither train nor merge into a model."
    elif trainable.get("lora", {}).get("init_lora_weights") == "activations":
        what = "The run's adapters began as activations, which are not stored, and which today's Zoray cannot compute."
    elif "label_words" in data["task"] and "mask" in columns(data["task"]["prompt"]):
        what = "The run's prompt has {mask}, which today's Zoray reads as a column. A new run takes <mask>."
        keys = ("task", "prompt")
    else:
        return
    raise RunError(what, where=old.where(keys), advice=f"get its weights with `zoray export` of commit {OLD_COMMIT}")


def _translate_method(data: dict[str, Any], lost: list[str]) -> None:
    normalize = data.pop("optimizer")["normalize"]
    data["method"] = _METHODS.get(normalize, "curvature" if data["objective"] == "loss" else "fzoo")
    if normalize not in _METHODS:
        if data["method"] == "curvature":
            data["learning_rate"] = 0.1
        lost.append(
            f"optimizer.normalize: {normalize} is replaced by method: {data['method']}, with learning_rate: "
            f"{data['learning_rate']}."
        )
    if data["method"] == "curvature":
        lost.append("The running means of the curvature are measured anew, so the next steps are shorter.")
    schedule = data["lr_scheduler_type"]
    if schedule not in ("linear", "constant"):
        data["lr_scheduler_type"] = "constant" if schedule == "constant_with_warmup" else "linear"
        lost.append(f"lr_scheduler_type: {schedule} is replaced by {data['lr_scheduler_type']}.")


def _translate_trainable(data: dict[str, Any], lost: list[str]) -> None:
    for kind in ("sparse", "blocks"):
        if isinstance(data["trainable"], dict) and kind in data["trainable"]:
            data["trainable"] = data["trainable"][kind]["parameters"]
            lost.append(f"trainable.{kind} does not exist any more; each step trains all of {data['trainable']!r}.")


def _translate_task(task: dict[str, Any], lost: list[str]) -> None:
    column = task.pop("prompt_column", None)
    if column:
        task["prompt"] = "{" + "".join(char if char.isalnum() else "_" for char in column) + "}"
        lost.append(f"task.prompt_column is task.prompt: {task['prompt']!r}, with a space before the completion.")
    if "answers" in task:
        task["answer"] = task.pop("answers")
    task.pop("template", None)  # its keys are written out
    usual = "answer" if task["kind"] == "multiple_choice" else "candidates"
    loss = task.pop("loss", usual)
    if loss != usual:
        lost.append(f"task.loss: {loss} is replaced by the loss of the {usual}.")


def _translate_resources(data: dict[str, Any], lost: list[str]) -> None:
    replicas = data["replicas"]
    if isinstance(replicas, dict):
        data["replicas"] = replicas["max"]
        if replicas["min"] > 1:
            lost.append(f"replicas.min: {replicas['min']} does not exist any more; a run begins with one replica.")
    memory = data["memory"]
    if memory.get("offload") == "nvme":
        memory["offload"] = "cpu"
        if memory["kind"] == "streamed":
            return
        lost.append("memory.offload: nvme is replaced by cpu. Only memory.kind: streamed keeps weights on disk.")
    memory.pop("nvme_path", None)
