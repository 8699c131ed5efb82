"""The section on recipes in `docs/configuration.md`. Each value comes from a run file that is resolved here."""

from __future__ import annotations

import json
import logging
import tempfile
from collections.abc import Iterable
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

from zoray.run_file.load import from_document
from zoray.run_file.recipe_choice import RECIPES
from zoray.run_file.yaml12 import Document, in_yaml
from zoray.schema import RunConfig
from zoray.schema.unused_keys import unused_keys

_Keys = dict[str, Any]

_ROWS = 800
_HIDDEN_SIZE = 4096

_RECIPES = f"""
## Defaults of the recipes

A recipe is one line of the run file. It chooses the method, what is trained, and the defaults of other keys:

- `optimizer: adamw`, if a backward pass fits into memory. A file with no recipe and no `method` gets this one;
- `trainable: calibrated`, if only forward passes are possible;
- `trainable: head`, for a quick classifier.

The tables show what a file with only that line, `model` and `task` resolves to, for {_ROWS} rows and a model with the
hidden size {_HIDDEN_SIZE:,}. `max_steps` is one epoch, except with `head`. A small table gets 32 steps, or eight
epochs if those are fewer, unless the model has a classification head. `calibrated` with label words gets at least 100.
The learning rates of `adamw` and `calibrated` fall in longer runs.

Writing one of these values into the file changes no other. The exception is in a run whose batch grows: a `max_steps`
that you write [counts progress](scaling.md), and no longer the examples of one epoch.
"""


_TASKS: dict[str, _Keys] = {
    "text": {"kind": "causal_lm", "prompt": "{text}", "text_column": "chosen"},
    "2 label words": {"prompt": "{text}", "label_column": "two", "label_words": dict(enumerate("ab"))},
    "6 label words": {"prompt": "{text}", "label_column": "six", "label_words": dict(enumerate("abcdef"))},
    "a classification head": {"kind": "classification", "text_column": "text", "label_column": "two"},
    "rewards": {"prompt": "{text}", "reward": "zoray.rewards:exact"},
    "preference pairs": {},
}

_COLUMNS = {
    "optimizer: adamw": ("text", "a classification head", "rewards", "preference pairs"),
    "trainable: calibrated": ("text", "2 label words", "6 label words", "a classification head", "rewards"),
    "trainable: head": ("2 label words", "a classification head"),
}

KEYS = (
    "estimator",
    "optimizer",
    "loss",
    "method",
    "trainable",
    "learning_rate",
    "max_steps",
    "batch_size",
    "per_pass_batch_size",
    "adam_beta1",
    "directions",
    "directions_per_pass",
    "directions_per_group",
    "per_direction_batch_size",
    "epsilon",
)
"""The keys whose default depends on the recipe or its task."""


@cache
def markdown() -> str:
    """Return the section."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _write_inputs(folder)
        logging.disable(logging.WARNING)  # each file would say what it has filled in
        try:
            tables = [_recipe_table(recipe, folder) for recipe in RECIPES]
            return "\n".join([_RECIPES, *tables])
        finally:
            logging.disable(logging.NOTSET)


def _write_inputs(folder: Path) -> None:
    (folder / "model").mkdir()
    (folder / "model" / "config.json").write_text(json.dumps({"model_type": "llama", "hidden_size": _HIDDEN_SIZE}))
    rows = [{"text": f"row {row}", "two": row % 2, "six": row % 6, "chosen": "yes"} for row in range(_ROWS)]
    pairs = [{"prompt": f"row {row}", "chosen": "yes", "rejected": "no"} for row in range(_ROWS)]
    for name, data in {"rows": rows, "pairs": pairs}.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in data))


def _resolved(task: str, keys: _Keys, folder: Path) -> RunConfig:
    train = "pairs.jsonl" if task == "preference pairs" else "rows.jsonl"
    data = {"model": "model", "task": {"train": train, **deepcopy(_TASKS[task])}, **keys}
    return from_document(Document("run.yaml", data), folder, [], complete=False).with_dtype("bfloat16")


def _recipe_table(recipe: _Keys, folder: Path) -> str:
    line = _as_lines(recipe).strip("`")
    on_cpus = [_values(_resolved(task, recipe, folder)) for task in _COLUMNS[line]]
    on_gpus = [_values(_resolved(task, recipe | {"gpus_per_replica": 1}, folder)) for task in _COLUMNS[line]]
    rows = [
        [name, *(_cell(cpu[name], gpu[name]) for cpu, gpu in zip(on_cpus, on_gpus, strict=True))] for name in on_cpus[0]
    ]
    return f"### `{line}`\n\n" + _table(["", *_COLUMNS[line]], rows)


def _values(config: RunConfig) -> dict[str, str]:
    values = {name: getattr(config, name) for name in KEYS if name not in unused_keys(vars(config))}
    values |= {"trainable": config.trainable_name, "learning_rate": config.peak_rate}
    cells = {f"`{name}`": f"`{value}`" for name, value in values.items()}
    if not config.trainable_rule.is_linear_probe:
        cells["distinct examples a step"] = str(config.plan.distinct_examples)
    return cells


def _cell(on_cpus: str, on_gpus: str) -> str:
    return on_cpus if on_cpus == on_gpus else f"{on_cpus}; {on_gpus} on a GPU in bfloat16"


def _as_lines(keys: _Keys) -> str:
    return ", ".join(f"`{name}: {in_yaml(value)}`" for name, value in keys.items())


def _table(titles: list[str], rows: Iterable[list[str]]) -> str:
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|", *(f"| {' | '.join(row)} |" for row in rows)]
    return "\n".join(lines) + "\n"
