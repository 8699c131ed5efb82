"""A checkpoint that comes in 4 bits is trained and exported, also if its scales are not what is trained."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from launch.results.export import export
from tests.support.configs import with_traits
from tests.support.four_bits import model_keys
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import make_model
from zoray.model.weights.checkpoint import load_checkpoint
from zoray.run_file.load import load
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model

AS_STORED = (Trait.STORED_FORMAT, Trait.LIBRARY_READING)
ADAMW = {"optimizer": "adamw", "learning_rate": 5e-2}
TOKENS = torch.arange(4, 20).view(2, 8)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "keys"),
    [
        ("groups", {"trainable": "lora", **ADAMW}),
        pytest.param("groups", {"trainable": "lora", "traits": AS_STORED, **ADAMW}, marks=pytest.mark.release),
        ("double", {"trainable": "lora", "kind": "classification", **ADAMW}),
        ("double", {"trainable": "lora", "traits": AS_STORED, **ADAMW}),
        pytest.param("nf4", {"trainable": "calibrated"}, marks=pytest.mark.release),
        pytest.param("rows with zeros", {"trainable": "calibrated"}, marks=pytest.mark.release),
    ],
)
def test_an_adapter_is_exported_and_merged(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], form: str, keys: dict[str, Any]
) -> None:
    run = build_run(tmp_path, max_steps=2, **model_keys(form, tmp_path), **keys)
    export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
    export("tiny", str(tmp_path / "merged"), None, False, run.output_dir)
    assert "quantization_config" not in json.loads((tmp_path / "merged" / "config.json").read_text())
    assert "model.layers" not in capsys.readouterr().err  # nothing of them is left out


@pytest.mark.slow
@pytest.mark.parametrize("traits", [AS_STORED, ()])
def test_compressed_tensors_become_the_weights_of_the_librarys_first_forward(tmp_path: Path, traits: Any) -> None:
    config = with_traits(load(write_config(tmp_path, trainable="full", **model_keys("groups", tmp_path))), *traits)
    expected = transformers.AutoModelForCausalLM.from_pretrained(config.model, dtype=torch.float32)
    logits = expected(TOKENS).logits
    model = load_model(config)
    if traits:
        assert model.state_dict().keys() == expected.state_dict().keys()  # its ledger has their digest
    else:
        assert all(parameter.requires_grad for parameter in model.parameters())
    assert torch.equal(model(TOKENS).logits, logits)


@pytest.mark.slow
def test_a_run_on_all_weights_says_that_those_of_bitsandbytes_are_frozen(tmp_path: Path) -> None:
    config = load(write_config(tmp_path, trainable="full", **model_keys("double", tmp_path)))
    assert any("frozen" in note for note in load_checkpoint(config.model_keys).notes)


@pytest.mark.release
def test_packed_experts_are_merged_under_the_names_of_plain_ones(tmp_path: Path) -> None:
    from compressed_tensors.compressors.pack_quantized.helpers import pack_to_int32

    base = make_model("mixtral", tmp_path, intermediate_size=64)
    plain = {name: weight.clone() for name, weight in load_file(base / "model.safetensors").items()}
    tensors = dict(plain)
    for name in [name for name in plain if ".experts." in name or "_proj" in name]:
        weight = tensors.pop(name)
        groups = weight.view(len(weight), -1, 32)
        scales = groups.abs().amax(-1) / 7
        codes = (groups / scales[..., None]).round().view_as(weight).to(torch.int8)
        tensors[f"{name}_packed"] = pack_to_int32(codes, 4).contiguous()
        tensors[f"{name}_scale"] = scales
        tensors[f"{name}_shape"] = torch.tensor(weight.shape)
    save_file(tensors, base / "model.safetensors", {"format": "pt"})
    like = json.loads(Path(model_keys("groups", tmp_path)["base"], "config.json").read_text())
    settings = json.loads((base / "config.json").read_text()) | {"quantization_config": like["quantization_config"]}
    (base / "config.json").write_text(json.dumps(settings))
    run = build_run(tmp_path, base=str(base), trainable="lora", max_steps=1, **ADAMW)
    export("tiny", str(tmp_path / "merged"), None, False, run.output_dir)
    assert load_file(tmp_path / "merged" / "model.safetensors").keys() == plain.keys()
