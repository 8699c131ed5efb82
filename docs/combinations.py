"""The section "What combines" of `docs/configuration.md`: a matrix of what validation accepts, and the reasons."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import Any

from pydantic import ValidationError

from zoray.schema import RunConfig
from zoray.schema.conflicts import CONFLICTS
from zoray.schema.features import Feature

_HEAD = """
## What combines

✓ means that a run may have both; a third key may still exclude them. "no" means that every such run is refused, before
it loads a model.
"""

_Keys = dict[str, Any]

_REWARDS = {"kind": "reward", "prompt": "{text}", "reward": "zoray.rewards:exact"}
_PAIRS = {"kind": "multiple_choice", "prompt": "{text}", "choices": ["chosen", "rejected"], "answer": "chosen"}

_OPTIMIZERS: dict[str, _Keys] = {
    "SPSA": {"estimator": "spsa"},
    "`adamw`": {"estimator": "backprop", "optimizer": "adamw"},
    "`muon`": {"estimator": "backprop", "optimizer": "muon"},
}
_TRAINABLES: dict[str, _Keys] = {
    f"`{name}`": {"trainable": name}
    for name in ("lora", "calibrated", "full", "bias_and_norm", "head", "subspace", "scales")
}
_TASKS: dict[str, _Keys] = {
    "texts, chats": {"task": {"kind": "causal_lm"}},
    "classification head": {"task": {"kind": "classification", "labels": ["no", "yes"]}},
    "label words": {"task": {"kind": "classification", "prompt": "{text}", "label_words": {0: "no", 1: "yes"}}},
    "DPO": {"task": _PAIRS, "loss": "dpo"},
    "rewards": {"task": _REWARDS},
    "rewards with vLLM": {"task": _REWARDS | {"engine": "vllm"}},
    "episodes": {"task": _REWARDS | {"environment": "own:Environment"}},
    "`teacher`": {"task": _REWARDS, "teacher": "teacher"},
}
_OPTIONS: dict[str, _Keys] = {
    "`zero3`": {"memory": {"kind": "zero3", "shards": 2}},
    "`pipeline`": {"memory": {"kind": "pipeline", "shards": 2}},
    "`streamed`": {"memory": {"kind": "streamed"}},
    "`quantization`": {"quantization": {"bits": 4}},
    "`delay`": {"delay": 1},
    "`grow`": {"grow": "replicas"},
    "`privacy`": {"privacy": {"epsilon": 3.0}},
    "`sites`": {"sites": {"north": {}}},
}


def markdown() -> str:
    """The whole section."""
    columns = _OPTIMIZERS | _OPTIONS
    lines = [_HEAD, f"| | {' | '.join(columns)} |", "|---" * (1 + len(columns)) + "|"]
    for name, keys in (_TRAINABLES | _TASKS | _OPTIONS).items():
        lines.append(f"| {name} | {' | '.join(_cell(keys, other) for other in columns.values())} |")
    lines += ["", "These are the reasons, and the conflicts of the other keys:", "", "| keys | conflict |", "|---|---|"]
    lines += [f"| {_main_keys(row.first, row.second)} | {row.sentence} |" for row in CONFLICTS]
    return "\n".join(lines) + "\n"


def _main_keys(*features: Feature) -> str:
    return ", ".join(f"`{feature.keys.split()[0]}`" for feature in features)


def _cell(row: _Keys, column: _Keys) -> str:
    if row.keys() & column.keys():
        return ""
    conditions = {"✓": {}, "with `privacy`": _OPTIONS["`privacy`"]}
    if row.get("trainable") == "subspace":
        conditions["with `file`"] = {"trainable": {"subspace": {"file": "core.safetensors"}}}
    for text, keys in conditions.items():
        if any(map(_is_valid, _runs_with(row | column | keys))):
            return text
    return "no"


def _runs_with(keys: _Keys) -> Iterator[_Keys]:
    """Yield the keys with each optimizer, trainable and task that they leave open."""
    axes = {"estimator": _OPTIMIZERS, "trainable": _TRAINABLES, "task": _TASKS}
    for optimizer, trainable, task in product(*([{}] if key in keys else axis.values() for key, axis in axes.items())):
        run = {"model": "model", "max_steps": 1, "learning_rate": 0.01} | optimizer | trainable | task | keys
        if run["trainable"] != "head" or run["task"]["kind"] == "classification":  # elsewhere it is a pattern
            if "sites" not in run:
                run["task"] = run["task"] | {"train": "rows.jsonl"}
            yield run
            if run["estimator"] == "spsa":  # outside of its recipes, SPSA needs a method. This one has fewest conflicts
                yield run | {"method": "mezo"}


def _is_valid(keys: _Keys) -> bool:
    try:
        RunConfig.model_validate(keys)
    except ValidationError:
        return False
    return True
