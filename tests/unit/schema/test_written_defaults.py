"""In a run file that names its recipe or method, writing down a resolved default changes nothing."""

from __future__ import annotations

import json
from copy import deepcopy
from itertools import product
from pathlib import Path

import pytest
from pydantic import BaseModel

from launch.runtime.threads import with_shared_cores
from tests.support.advice import write_inputs
from zoray.errors import ConfigError
from zoray.run_file.load import from_document
from zoray.run_file.small_data import SMALL_BATCH
from zoray.run_file.yaml12 import Document
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.schema.unused_keys import unused_keys

RECIPES = {
    "adamw": {"optimizer": "adamw"},
    "calibrated": {"trainable": "calibrated"},
    "head": {"trainable": "head"},
}
METHODS = {
    "muon": {"optimizer": "muon"},
    "muon-lora": {"optimizer": "muon", "trainable": "lora"},
    "adamw-calibrated": {"optimizer": "adamw", "trainable": "calibrated"},
    "find_rate": {"find_rate": True},
    "grouped": {"method": "grouped"},
    "curvature": {"method": "curvature"},
    "curvature-scales": {"method": "curvature", "trainable": "scales"},
    "mezo": {"method": "mezo", "learning_rate": 1e-6},
    "fzoo": {"method": "fzoo", "learning_rate": 1e-3},
    "evolution-lora": {"method": "evolution", "trainable": "lora"},
    "evolution-subspace": {"method": "evolution", "trainable": "subspace"},
    "evolution-calibrated": {"method": "evolution", "trainable": "calibrated"},
    "bold_driver": {"method": "bold_driver", "trainable": "head"},
}


def words(count):
    label_words = {str(label): f"word{label}" for label in range(count)}
    return {"train": f"labels{count}.jsonl", "prompt": "{text}", "label_words": label_words}


TASKS = {
    "text": {"train": "texts.jsonl"},
    "2 words": words(2),
    "6 words": words(6),
    "2 classes": {"train": "labels2.jsonl", "labels": ["0", "1"]},
    "6 classes": {"train": "labels6.jsonl"},
    "reward": {"train": "prompts.jsonl", "reward": "zoray.rewards:exact"},
    "pairs": {"train": "pairs.jsonl"},
}
FORMS = {
    "texts.jsonl": [("task", "prompt"), ("task", "text_column")],
    "pairs.jsonl": [("task", "prompt"), ("task", "choices"), ("task", "answer"), ("loss",)],
}
"""Keys that are recognized from the columns together. A file that names a column describes the rows itself."""

SETTINGS = {
    "cpu": {},
    "gpu": {"gpus_per_replica": 1},
    "bfloat16": {"dtype": "bfloat16"},
    "float16 on a gpu": {"dtype": "float16", "gpus_per_replica": 1},
    "private": {"privacy": {"epsilon": 3.0}, "max_steps": 50},
    "private on a gpu": {"privacy": {"epsilon": 3.0}, "max_steps": 50, "gpus_per_replica": 1},
    "long and growing": {"max_steps": 500, "grow": "replicas"},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("defaults")
    write_inputs(folder)
    for count in (2, 6):
        rows = (json.dumps({"text": f"row {row}", "label": str(row % count)}) + "\n" for row in range(96))
        (folder / f"labels{count}.jsonl").write_text("".join(rows))
    return folder


def resolved(folder, keys):
    """Return the configuration that `zoray train` ends up with. A GPU has bfloat16."""
    config = from_document(Document("run.yaml", deepcopy(keys)), folder, [], complete=False)
    return with_shared_cores(config)[0].with_dtype("bfloat16")


def values_of(section, path=()):
    """Yield each key of a section with its value, also the keys that config.yaml leaves out."""
    for name in type(section).model_fields:
        value = getattr(section, name)
        if isinstance(value, BaseModel):
            yield from values_of(value, (*path, name))
        else:
            yield (*path, name), value


def defaults_of(config):
    unused = unused_keys(vars(config))
    values = {path: value for path, value in values_of(config) if path[0] not in unused}
    return values | {("learning_rate",): config.peak_rate}


def written(keys, values):
    keys = deepcopy(keys)
    for (*sections, name), value in values.items():
        section = keys
        for outer in sections:
            if not isinstance(section.get(outer), dict):
                section[outer] = {}
            section = section[outer]
        section[name] = value
    return keys


def changes_by_writing(folder, keys):
    """Return what changes if each default is written alone, and if all are."""
    config = resolved(folder, keys)
    defaults = defaults_of(config)
    assert {path[0] for path in defaults} | unused_keys(vars(config)) == RunConfig.model_fields.keys()
    changes = {}
    form = {path: defaults[path] for path in FORMS.get(Path(config.task.train).name, ()) if path in defaults}
    cases = {".".join(path): {path: value} for path, value in defaults.items()} | {"all": defaults}
    for name in cases.keys() & {"task.text_column", "task.choices", "task.answer"}:
        cases[name] |= form
    if config.warmup:  # a rate or a warmup of the user's own keeps its meaning, so a new head gets both or neither
        pair = {(name,): defaults[name,] for name in ("learning_rate", "warmup_steps")}
        for name in ("learning_rate", "warmup_steps", "warmup_ratio"):
            cases[name] |= pair
    if config.batch_size == SMALL_BATCH:  # only a run without max_steps counts its examples
        cases["max_steps"] |= cases["batch_size"]
    for name, values in cases.items():
        try:
            other = resolved(folder, written(keys, values))
        except ConfigError as error:
            changes[name] = error.what
            continue
        expected = defaults
        if name == "max_steps":  # a number of steps is no number of epochs, which this key marks
            expected = defaults | {("expected_examples",): None}
        if name == "task.max_length":  # a limit that the user writes holds for predictions too
            expected = defaults | {("task", "predict_whole_rows"): False}
        if differing := {path: value for path, value in defaults_of(other).items() if value != expected.get(path)}:
            changes[name] = differing
        elif fixed_keys(other) != fixed_keys(config):
            changes[name] = "the ledger records other keys"
    return changes


def run_file(task, choice, setting):
    length = {"max_length": 64} if "privacy" in SETTINGS[setting] else {}  # it must not follow from private rows
    return {"model": "model", "task": task | length} | choice | SETTINGS[setting]


def runs_of(folder, choice, settings):
    """Yield the run files with each task that the choice can train."""
    for (task_name, task), setting in product(TASKS.items(), settings):
        keys = run_file(task, choice, setting)
        if "privacy" in keys and task_name in ("text", "pairs"):  # its data are not read
            keys["task"] = resolved(folder, {"model": "model", "task": task}).task.model_dump(exclude_defaults=True)
            keys |= {"loss": "dpo"} if task_name == "pairs" and "optimizer" in keys else {}
        try:
            config = resolved(folder, keys)
        except ConfigError:
            continue
        if choice.get("trainable") != "head" or config.task.classifies:  # elsewhere it is a pattern
            yield f"{task_name}, {setting}", keys


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "task", "setting"),
    [
        ("adamw", "pairs", "cpu"),
        ("adamw", "2 classes", "private on a gpu"),
        ("calibrated", "6 words", "bfloat16"),
        ("calibrated", "reward", "gpu"),
        ("head", "6 classes", "cpu"),
    ],
)
def test_each_key_of_a_recipe(recipe, task, setting, folder):
    assert changes_by_writing(folder, run_file(TASKS[task], RECIPES[recipe], setting)) == {}


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("choice", RECIPES | METHODS)
def test_each_key_with_each_task_and_setting(choice, folder):
    settings = SETTINGS if choice in RECIPES else ("cpu", "gpu", "private")
    runs = dict(runs_of(folder, (RECIPES | METHODS)[choice], settings))
    assert runs
    changes = {name: changes_by_writing(folder, keys) for name, keys in runs.items()}
    assert {name: found for name, found in changes.items() if found} == {}
