"""The defaults that the manual states are those that the schema fills in."""

from __future__ import annotations

import re
from functools import reduce
from pathlib import Path
from typing import Any

import pytest
import yaml

from actors.protocol.wire import _encode_pass
from tests.support.manual import DOCS, README, sections, table_rows
from zoray.run_file.yaml12 import parse
from zoray.schema import RunConfig, defaults
from zoray.step.loading.memory_plan import commit_bytes
from zoray.step.records import PassResult

ADAMW = {"optimizer": "adamw"}
CLASSES = {"task": {"kind": "classification", "labels": ["no", "yes"]}}
WORDS = {"task": {"kind": "classification", "prompt": "{text}", "label_words": {0: "no", 1: "yes"}}}
REWARDS = {"task": {"kind": "reward", "reward": "zoray.rewards:exact"}}
PRIVATE = CLASSES | {"privacy": {"epsilon": 3.0}}
PRIVATE_SPSA = PRIVATE | {"trainable": "lora", "learning_rate": 0.01}

# The run that each section's table "key | default" is about.
TABLES = {
    ("recipes.md", "AdamW"): ADAMW,
    ("recipes.md", "SPSA"): {"trainable": "calibrated"},
    ("methods.md", "Muon and sketches"): {"optimizer": "muon"},
    ("methods.md", "SPSA methods"): {"method": "curvature"},
    ("reward.md", "Policy gradients"): ADAMW | REWARDS,
}


def resolved(keys: dict[str, Any]) -> RunConfig:
    """Return a short run on CPUs with these keys."""
    task = {"kind": "causal_lm", "train": "rows.jsonl"} | keys.get("task", {})
    return RunConfig.model_validate({"model": "model", "max_steps": 10} | keys | {"task": task})


def default(name: str, keys: dict[str, Any]) -> Any:
    """Return the value that a dotted key gets in such a run."""
    return reduce(getattr, name.split("."), resolved(keys))


def first_value(cell: str) -> Any:
    """Return the value that a cell begins with, before its exceptions."""
    return yaml.safe_load(re.sub("[`,;]", "", cell.split()[0]))


def prose(page: str) -> str:
    return " ".join((DOCS / page).read_text("utf-8").split())


def test_every_table_of_defaults() -> None:
    checked = set()
    for page in DOCS.glob("*.md"):
        for heading, text in sections(page).items():
            for table in re.findall(r"^\| key \| default \|.*\n((?:\|.*\n)+)", text, re.MULTILINE):
                checked.add((page.name, heading))
                for name, cell, _ in table_rows(table):
                    assert first_value(cell) == default(name.strip("`"), TABLES[page.name, heading]), (page.name, name)
    assert checked == set(TABLES)


@pytest.mark.parametrize("keys", [ADAMW, WORDS | {"trainable": "calibrated"}, CLASSES | {"trainable": "head"}])
def test_the_reference_gives_no_default_that_a_recipe_does_not_have(keys: dict[str, Any]) -> None:
    rows = table_rows(sections(DOCS / "configuration.md")["The run"])[1:]
    stated = {name.strip("`"): cell for name, _, cell, *_ in rows}
    assert [name for name, cell in stated.items() if cell == "*required*"] == ["model", "task"]
    for name in stated.keys() - {"dtype"}:  # `auto` is float32 on CPUs
        if stated[name].startswith("`"):
            assert parse(stated[name].strip("`"), name) == default(name, keys), name


@pytest.mark.parametrize(
    ("page", "statement", "name", "keys"),
    [
        ("recipes.md", "`lora_alpha` {} ", "trainable.lora.lora_alpha", ADAMW),
        ("recipes.md", "; {} with GPUs", "per_pass_batch_size", ADAMW | {"gpus_per_replica": 1}),
        ("configuration.md", "`subspace` has {} ", "learning_rate", {"trainable": "subspace"}),
        ("configuration.md", "With `privacy`: {:,}.", "batch_size", PRIVATE | ADAMW),
        ("recipes.md", "{} in 16 bits", "epsilon", {"trainable": "calibrated", "dtype": "bfloat16"}),
        ("privacy.md", "`batch_size` near {:,}*", "batch_size", PRIVATE | ADAMW),
        ("privacy.md", "`learning_rate` of {};", "learning_rate", PRIVATE | ADAMW),
        ("privacy.md", "`slope_bits: {}`", "slope_bits", PRIVATE | ADAMW),
        ("privacy.md", "`method: {}`", "method", PRIVATE_SPSA),
        ("privacy.md", "`directions` ({})", "directions", PRIVATE_SPSA),
        ("privacy.md", "rows ({})", "per_direction_batch_size", PRIVATE_SPSA),
        ("reward.md", "`task.max_new_tokens` of {} ", "task.max_new_tokens", REWARDS),
        ("methods.md", "R: {} numbers", "trainable.subspace.numbers", {"trainable": "subspace"}),
    ],
)
def test_a_default_in_the_text(page: str, statement: str, name: str, keys: dict[str, Any]) -> None:
    assert statement.format(default(name, keys)) in prose(page)


def test_the_bytes_that_the_readme_gives_for_each_recipe(tmp_path: Path) -> None:
    from transformers import LlamaConfig

    sizes = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_key_value_heads": 8}
    LlamaConfig(vocab_size=128256, architectures=["LlamaForCausalLM"], **sizes).save_pretrained(tmp_path)
    on_gpus = {"model": str(tmp_path), "gpus_per_replica": 1}
    sent = [f"{commit_bytes(resolved(ADAMW | on_gpus)) / 1e6:.2f} MB"]  # a pass is as large as a commit
    for keys in ({"trainable": "calibrated"}, CLASSES | {"trainable": "head"}):
        slopes = (1,) * default("directions_per_pass", keys | on_gpus)
        sent.append(f"{len(_encode_pass(PassResult(slopes, 1.0, 1.0)))} bytes")
    assert [row[-1] for row in table_rows(sections(README)["Three recipes"])[1:]] == sent


def test_the_rule_for_the_rate_of_adamw() -> None:
    text = prose("recipes.md")
    assert f"{defaults._RATE_TIMES_WIDTH} / hidden size, at most {defaults._HIGHEST_DEFAULT_RATE}." in text
    assert f"({defaults._STEPS_AT_FULL_RATE} / `max_steps`)" in text
    assert f"head, it is multiplied by {defaults._WITH_A_HEAD}." in text
