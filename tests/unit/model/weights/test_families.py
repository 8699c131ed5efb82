"""Each family trains with AdamW and with SPSA, and its exports are the trained model in plain transformers and peft."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.families import FAMILIES, TOKEN_IDS, check_exports, make_family
from tests.support.local_run import LocalRun
from tests.support.manual import DOCS, sections
from tests.support.run_builder import BuiltRun, build_run, write_config
from zoray.model.weights.checkpoint import read_checkpoint
from zoray.run_file.load import load
from zoray.step.rollouts.groups import trained_rows, with_samples

pytestmark = pytest.mark.slow

RECURRENT = {"Falcon-H1", "Granite 4", "LFM2", "Mamba", "Nemotron-H", "Qwen3-Next", "Qwen3.5", "Qwen3.5-MoE"}
PACKED = {"Gemma 3", "Llama 3", "Ministral 3", "Phi-4", "Qwen3"}
TOWERS = "vis|audio|projector|cross_attn"
ROUTERS = r"router|\.gate\.|expert_gate"
SHORT: dict[str, Any] = {"max_steps": 2, "max_eval_samples": 2}
LAYER_GROUPS = {"attention": ["q_proj", "k_proj", "v_proj", "o_proj"], "MLP": ["gate_proj", "up_proj", "down_proj"]}


def documented_layers() -> dict[str, set[str]]:
    """Return the layers that `all-linear` adapts in each family, by the table of docs/models.md."""
    section = sections(DOCS / "models.md")["Families"].partition("\n### ")[0]
    _, *rows = re.findall(r"^\| (.+?) \| (.+?) \|$", section, re.MULTILINE)
    return {
        family: {layer for name in names.split(", ") for layer in LAYER_GROUPS.get(name, [name])}
        for families, names in rows
        for family in families.split(", ")
    }


def changed_tensors(run: BuiltRun) -> str:
    """Check the exports, and return the names of the checkpoint's tensors that differ in the merged one."""
    merged = read_checkpoint(check_exports(run))
    base = read_checkpoint(Path(run.config.model))
    assert merged.keys() == base.keys()
    return " ".join(name for name in base if not torch.equal(base[name], merged[name]))


def check_passes(run: BuiltRun, family: str) -> None:
    """Check that rows have the loss that they have alone, within a sliding window and beyond it."""
    for lengths in ([9, 4], [12, 11], [16, 5]):
        ids = TOKEN_IDS[:, : lengths[0]]
        mask = torch.arange(lengths[0]) < torch.tensor(lengths)[:, None]
        batch = {"input_ids": ids, "attention_mask": mask.long(), "labels": ids.where(mask, -100)}
        runner = run.replica.backward_runner(batch)
        rows = [row[None, :length] for row, length in zip(ids, lengths, strict=True)]
        alone = [run.model(input_ids=row, labels=row).loss.item() * (row.numel() - 1) for row in rows]
        assert runner.evaluate(batch).sums.tolist() == pytest.approx(alone, rel=2e-6)
    if family in RECURRENT | PACKED:
        assert runner.packed == (family in PACKED)


@pytest.mark.every(18)
@pytest.mark.parametrize("family", FAMILIES)
def test_adamw(family: str, tmp_path: Path) -> None:
    tokens = ["the", "fox"]
    run = build_run(tmp_path, base=make_family(family, tmp_path), optimizer="adamw", trainable_tokens=tokens, **SHORT)
    assert run.evaluations[2].loss < run.evaluations[0].loss
    check_passes(run, family)
    assert not re.search(f"{TOWERS}|{ROUTERS}", changed_tensors(run))
    layers = {name.rpartition(".")[2] for name, layer in run.model.named_modules() if hasattr(layer, "lora_A")}
    assert layers == documented_layers()[family]


@pytest.mark.every(6)
@pytest.mark.parametrize(
    ("family", "trainable"),
    [
        # CI trains each family once: every third with AdamW, and the others with one of these.
        pytest.param(family, trainable, marks=[] if row % 3 == column else [pytest.mark.release])
        for row, family in enumerate(FAMILIES)
        for column, trainable in enumerate(["lora", "full"], start=1)
    ],
)
def test_spsa(family: str, trainable: str, tmp_path: Path) -> None:
    rate = 1.0 if trainable == "lora" else 1e-3
    base = make_family(family, tmp_path)
    run = build_run(tmp_path, base=base, trainable=trainable, directions=2, learning_rate=rate, **SHORT)
    assert not re.search(TOWERS, changed_tensors(run))


@pytest.mark.release
@pytest.mark.parametrize("family", ["DeepSeek-V3", "Falcon-H1", "Gemma 4", "GLM-4.5", "Qwen3-Next", "Qwen3.5"])
def test_subspace_adapters(family: str, tmp_path: Path) -> None:
    base = make_family(family, tmp_path)
    run = build_run(tmp_path, base=base, trainable="subspace", method="evolution", learning_rate=1e-4, **SHORT)
    assert "down_proj" in changed_tensors(run)


@pytest.mark.release
@pytest.mark.parametrize("family", [family for family in FAMILIES if family != "Mamba"])
def test_calibrated_adapters(family: str, tmp_path: Path) -> None:
    keys = {"trainable": {"calibrated": {"examples": 8}}, "method": None, "learning_rate": None}
    run = build_run(tmp_path, base=make_family(family, tmp_path), **keys, **SHORT)
    assert not re.search(f"{TOWERS}|{ROUTERS}", changed_tensors(run))


@pytest.mark.every(9, start=1)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_policy_gradient_samples_and_trains_with_the_plain_models_probabilities(family, tmp_path):
    task = {
        "reward": "tests.support.reward_functions:variety",
        "prompt": "{text[:12]}. a.",
        "max_new_tokens": 4,
        "max_length": 32,
    }
    base = make_family(family, tmp_path)
    run = LocalRun(load(write_config(tmp_path, kind="reward", base=base, task=task, optimizer="adamw", batch_size=1)))
    next(run.steps())
    rows = with_samples(run.task.batch([0, 1]), 2, 0, 0)
    episodes = run.task.objective.player.with_replica(run.replica, rows, 1.0)
    collated = trained_rows(episodes, 1.0, torch.device("cpu"))
    batch = collated.batch
    with run.replica.backward_runner(batch).inference() as losses_of:
        trained = losses_of(batch).by_token
    plain = run.replica.loss_function(batch)(batch).by_token
    assert torch.allclose(trained, plain, atol=1e-4) and torch.allclose(-collated.sampled.double(), plain, atol=1e-4)
    if family in RECURRENT | PACKED | {"Mixtral", "Qwen3-MoE"}:
        assert run.header["packed"] == (family not in RECURRENT)


def test_the_manual_lists_no_other_family() -> None:
    assert documented_layers().keys() == set(FAMILIES)
