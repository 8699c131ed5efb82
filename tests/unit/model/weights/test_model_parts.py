"""Which parts of multimodal models and mixtures of experts are trained, and what their exports keep."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from tests.support.configs import with_traits
from tests.support.families import TOKEN_IDS, check_exports, exported, make_family
from tests.support.run_builder import build_run, write_config
from zoray.errors import ConfigError, ModelError
from zoray.generation.padded import Padded
from zoray.model.weights.checkpoint import read_checkpoint
from zoray.run_file.load import load
from zoray.schema.traits import Trait
from zoray.spsa.directions import trainable_parameters
from zoray.step.loading.load import load_model

USUAL = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
SHORT: dict[str, Any] = {"max_steps": 1, "max_eval_samples": 2}


def lora(targets: str | list[str] | None) -> dict[str, Any]:
    return {"lora": {"r": 2, "target_modules": targets}}


def trained(family: str, folder: Path, *traits: Trait, **keys: Any) -> dict[str, torch.nn.Parameter]:
    config = load(write_config(folder, base=make_family(family, folder), **keys))
    return trainable_parameters(load_model(with_traits(config, *traits)))


def store(base: str, tensors: dict[str, torch.Tensor]) -> None:
    file = Path(base, "model.safetensors")
    save_file({name: tensor.clone() for name, tensor in load_file(file).items()} | tensors, file, {"format": "pt"})


@pytest.mark.slow
@pytest.mark.parametrize("trainable", [lora(USUAL), lora(".*_proj"), "q_proj", "bias_and_norm"])
def test_names_mean_the_language_model(trainable: Any, tmp_path: Path) -> None:
    names = trained("Gemma 4", tmp_path, trainable=trainable)
    assert names and all(".language_model." in name for name in names)


def test_names_that_match_nothing_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    trained("Phi-4", tmp_path, trainable=lora(USUAL))
    assert "gate_proj, k_proj, q_proj, up_proj, v_proj" in caplog.text
    assert "gate_up_proj, o_proj, qkv_proj" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("targets", [["router"], ["fc1"], "q_proj", "(q"])
def test_targets_without_any_layer_are_refused(targets: Any, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as raised:
        trained("Llama 4", tmp_path, trainable=lora(targets))
    assert repr(targets) in raised.value.what and "v_proj" in str(raised.value.advice)


@pytest.mark.slow
@pytest.mark.parametrize("targets", [None, "all-linear"])
def test_llama_starts_as_with_pefts_targets(targets: Any, tmp_path: Path) -> None:
    old, new = (trained("Llama 3", tmp_path, *traits, trainable=lora(targets)) for traits in ([Trait.PEFT_TARGETS], []))
    torch.testing.assert_close(old, new, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("traits", "adapted"), [([], (True, False)), ([Trait.PEFT_TARGETS], (False, True))])
def test_dense_layers_or_routed_experts(traits: list[Trait], adapted: tuple[bool, bool], tmp_path: Path) -> None:
    names = "".join(trained("GLM-4.5", tmp_path, *traits, trainable=lora("all-linear")))
    assert (".shared_experts.down_proj." in names, ".experts." in names) == adapted


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"estimator": "backprop"}, {"optimizer": "adamw"}])
def test_the_top_blocks_are_blocks(keys: dict[str, str], tmp_path: Path) -> None:
    names = trained("Gemma 3n", tmp_path, backprop_blocks=2, **keys)
    assert {name.partition(".layers.")[2][:1] for name in names} == {"2", "3"}


@pytest.mark.slow
def test_stored_runs_train_what_they_did(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for trainable, trait in ((lora("all-linear"), Trait.PEFT_TARGETS), ("q_proj", Trait.TOWERS_BY_NAME)):
        assert "vision_tower" in "".join(trained("Gemma 3", tmp_path, trait, trainable=trainable))
    names = trained(
        "Gemma 3n", tmp_path, Trait.LISTED_BLOCKS, Trait.TOWERS_BY_NAME, estimator="backprop", backprop_blocks=2
    )
    assert list(names) == [f"model.altup_unembed_projections.{number}.weight" for number in (1, 2)]
    run = build_run(tmp_path, base=make_family("Qwen3.5", tmp_path), traits=(Trait.CAUSAL_CLASS,), **SHORT)
    assert type(run.model).__name__ == "Qwen3_5ForCausalLM"
    exported(run)
    assert "model.visual" in capsys.readouterr().err


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "parts"),
    [
        ("GLM-4.5", ["0.mlp.up_proj", "shared_experts.up_proj", "experts.0.up_proj", "experts.0.down_proj"]),
        ("gpt-oss", ["experts.gate_up_proj"]),
        ("Llama 4", ["experts.gate_up_proj", "shared_expert.up_proj"]),
    ],
)
def test_names_reach_dense_layers_and_all_experts(family: str, parts: list[str], tmp_path: Path) -> None:
    run = build_run(tmp_path, base=make_family(family, tmp_path), optimizer="adamw", trainable=lora(USUAL), **SHORT)
    merged = read_checkpoint(check_exports(run))
    base = read_checkpoint(Path(run.config.model))
    changed = " ".join(name for name in base if not torch.equal(base[name], merged[name]))
    assert [part for part in parts if part not in changed] == []


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "name", "shard_size"),
    [("Qwen3.5", "mtp.fc.weight", "5GB"), ("GLM-4.5", "model.layers.2.mlp.experts.0.up_proj.weight", "40KB")],
)
def test_an_export_keeps_what_transformers_does_not_load(
    family: str, name: str, shard_size: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zoray.run.export._SHARD_SIZE", shard_size)
    base = make_family(family, tmp_path)
    tensor = torch.randn(3, 5).bfloat16()
    store(base, {name: tensor})
    files = ["preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json", "tokenizer.model"]
    for file in files:
        Path(base, file).write_text("{}")
    folder = check_exports(build_run(tmp_path, base=base, optimizer="adamw", **SHORT))
    assert torch.equal(read_checkpoint(folder)[name], tensor)
    assert all((folder / file).read_text() == "{}" for file in files)
    if shard_size == "40KB":
        index = json.loads((folder / "model.safetensors.index.json").read_text())
        assert name in load_file(folder / index["weight_map"][name])


@pytest.mark.parametrize(("value", "where"), [(6e4, "dtype"), (1e6, "dtype"), (math.nan, "model")])
def test_a_loss_that_is_not_finite_names_its_cause(value: float, where: str, tmp_path: Path) -> None:
    base = make_family("Llama 3", tmp_path)
    store(base, {"model.layers.1.mlp.up_proj.weight": torch.full((48, 32), value)})
    with pytest.raises(ModelError) as raised:
        build_run(tmp_path, base=base, dtype="float16", **SHORT)
    assert raised.value.where == where
    assert "layers.1.mlp.up_proj" in raised.value.what


@pytest.mark.slow
@pytest.mark.parametrize("family", ["Qwen3-VL", "Qwen3.5"])
def test_generating_does_not_change_later_passes(family: str, tmp_path: Path) -> None:
    """These classes keep the offsets of positions from one call to the next."""
    run = build_run(tmp_path, base=make_family(family, tmp_path), optimizer="adamw", **SHORT)
    batch = {"input_ids": TOKEN_IDS, "attention_mask": (TOKEN_IDS < 30).long(), "labels": TOKEN_IDS}
    before = run.replica.evaluate(batch).sums
    for rows in ([0, 1, 1], [0]):
        prompts = [ids[ids > 8].tolist() for ids in TOKEN_IDS[rows]]
        Padded(run.model, torch.device("cpu"), 0, {}, None).call(prompts, max_new_tokens=2)
        assert torch.equal(run.replica.evaluate(batch).sums, before)
