"""Quantized checkpoints that transformers cannot load by itself have the weights that their libraries mean."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch.autograd.graph import saved_tensors_hooks

from tests.support import library_layers
from tests.support.configs import with_traits
from tests.support.families import TOKEN_IDS, exported, load_plain, logits, make_family
from tests.support.four_bits import model_keys
from tests.support.integer_checkpoints import SCHEMES, set_keys, write_integers
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import make_model
from zoray.errors import ModelError
from zoray.model.forward.packed_weights import packed_parameters
from zoray.model.weights.checkpoint import Checkpoint, align, load_checkpoint
from zoray.model.weights.integer_formats import IntegerFormat, StoredMatrix
from zoray.model.weights.schemes import loaded_format
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.traits import Trait
from zoray.step.loading.dry_run import dry_run
from zoray.step.loading.load import load_model
from zoray.step.loading.shapes import parameter_bytes

OF_LIBRARIES = safe_open(library_layers.FILE, "pt").metadata()
ADAMW = {"trainable": "lora", "optimizer": "adamw", "learning_rate": 5e-2}
WEIGHTS = "model.safetensors"


def configured(model: str | Path, *traits: Trait, **keys: Any) -> RunConfig:
    keys = {"trainable": "lora", "dtype": "float32"} | keys
    return with_traits(load(write_config(Path(model).parent, base=str(model), **keys)), *traits)


def loaded(model: str | Path, *traits: Trait, **keys: Any) -> Checkpoint:
    checkpoint = load_checkpoint(configured(model, *traits, **keys).model_keys)
    align(checkpoint.model)
    return checkpoint


def quantized_and_plain(folder: Path, family: str, form: str, *layers: str) -> tuple[Path, Path]:
    """Return a quantized checkpoint, and a plain one with the same values."""
    plain = make_model(family, folder) if family.islower() else Path(make_family(family, folder))
    save_file(write_integers(plain, form, folder / form, *layers), plain / WEIGHTS, {"format": "pt"})
    return folder / form, plain


@pytest.mark.parametrize("name", sorted(OF_LIBRARIES))
def test_a_layer_has_the_bits_that_its_library_dequantizes(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.model.weights.integer_formats._AT_ONCE_ON_CPU", 5 * library_layers.INPUTS)
    parts = {key.removeprefix(f"{name}."): part for key, part in load_file(library_layers.FILE).items()}
    matrix = StoredMatrix(parts, json.loads(OF_LIBRARIES[name]))
    packing = IntegerFormat((matrix.layout,), parts["expected"].shape, torch.float16)
    assert torch.equal(packing.unpack(packing.pack([matrix])), parts["expected"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "form"),
    [("llama", "actorder"), ("gpt2", "gptq_v2"), ("Gemma 3", "awq"), ("mixtral", "awq"), ("GLM-4.5", "gptq")],
)
def test_a_model_stays_packed_and_has_the_plain_logits_and_gradients(tmp_path: Path, family: str, form: str) -> None:
    packed, plain = map(loaded, quantized_and_plain(tmp_path, family, form))
    assert not packed.notes
    matrices = {name for name, p in plain.model.named_parameters() if p.dim() > 1 and "_proj" in name}
    assert {name for name in matrices if ".layers." in name} <= packed_parameters(packed.model).keys()
    results = []
    for model in (packed.model, plain.model):
        outputs = model(input_ids=TOKEN_IDS, labels=TOKEN_IDS)
        results.append((outputs.logits, torch.autograd.grad(outputs.loss, model.get_input_embeddings().weight)))
    torch.testing.assert_close(*results)


@pytest.mark.slow
def test_a_head_and_experts_with_adapters_are_dequantized(tmp_path: Path) -> None:
    quantized, plain = quantized_and_plain(tmp_path, "Qwen3-MoE", "gptq", "_proj|lm_head")
    model = load_model(configured(quantized, trainable={"lora": {"target_modules": ["gate_up_proj"]}}))
    assert packed_parameters(model) and all("self_attn" in name for name in packed_parameters(model))
    torch.testing.assert_close(logits(model), logits(load_plain(plain)))


@pytest.mark.slow
def test_the_hooks_of_a_store_get_packed_weights_and_no_dequantized_ones(tmp_path: Path) -> None:
    layer = loaded(quantized_and_plain(tmp_path, "llama", "awq")[0]).model.model.layers[0].mlp.up_proj
    saved: list[torch.Tensor] = []
    with saved_tensors_hooks(saved.append, lambda _: saved[0]):
        layer(torch.ones(1, layer.in_features, requires_grad=True))
    assert [tensor.data_ptr() for tensor in saved] == [layer.weight.data_ptr()]


@pytest.mark.slow
def test_the_plan_has_the_loaded_bytes(tmp_path: Path) -> None:
    config = configured(quantized_and_plain(tmp_path, "llama", "awq")[0])
    sizes = {name: parameter.nbytes for name, parameter in loaded(config.model).model.named_parameters()}
    assert parameter_bytes(config.model_keys, dry_run(config), 4) == sizes


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "form", "keys"),
    [
        ("GLM-4.5", "gptq", ADAMW),
        ("llama", "awq", {"trainable": "calibrated"}),
        pytest.param("llama", "actorder", {"trainable": "lora"}, marks=pytest.mark.release),
        pytest.param("gpt2", "gptq", ADAMW, marks=pytest.mark.release),
        pytest.param("opt", "awq", {"trainable": "bias_and_norm"}, marks=pytest.mark.release),
    ],
)
def test_a_run_is_exported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], family: str, form: str, keys: dict[str, Any]
) -> None:
    quantized, plain = quantized_and_plain(tmp_path, family, form)
    run = build_run(tmp_path, base=str(quantized), max_steps=2, **keys)
    trained = logits(run.model)
    merged = exported(run)
    assert load_file(merged / WEIGHTS).keys() == load_file(plain / WEIGHTS).keys()
    assert (logits(load_plain(merged)) - trained).norm() < (logits(load_plain(plain)) - trained).norm() / 100
    assert "qweight" not in capsys.readouterr().err
    if run.config.has_adapter:
        exported(run, adapter=True)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "mixtral"])
def test_the_merged_export_of_fp8_is_dequantized(tmp_path: Path, family: str) -> None:
    run = build_run(tmp_path, **model_keys("fp8", tmp_path, family), max_steps=2, **ADAMW)
    trained = logits(run.model)
    merged = exported(run)
    assert load_file(merged / WEIGHTS).keys() == load_file(tmp_path / "plain" / WEIGHTS).keys()
    torch.testing.assert_close(logits(load_plain(merged)), trained, atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["qweight", "qzeros", "scales", "g_idx"])
@pytest.mark.parametrize("is_missing", [True, False])
def test_a_damaged_layer_is_named(tmp_path: Path, part: str, is_missing: bool) -> None:
    quantized, _ = quantized_and_plain(tmp_path, "llama", "gptq")
    tensors = {name: tensor.clone() for name, tensor in load_file(quantized / WEIGHTS).items()}
    name = f"model.layers.1.mlp.up_proj.{part}"
    shorter = tensors.pop(name)[:1]
    save_file(tensors if is_missing else tensors | {name: shorter}, quantized / WEIGHTS)
    with pytest.raises(ModelError, match=r"layers\.1\.mlp\.up_proj"):
        loaded(quantized)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["w8a8", "fp8 dynamic", "groups"])
def test_the_status_frozen_gives_the_same_model(tmp_path: Path, form: str) -> None:
    compressed, frozen = (model_keys(name, tmp_path / name)["base"] for name in (form, f"frozen {form}"))
    assert torch.equal(logits(loaded(frozen).model), logits(loaded(compressed).model))


@pytest.mark.slow
def test_layers_that_are_skipped_under_their_old_names_stay_plain(tmp_path: Path) -> None:
    base = model_keys("old names", tmp_path)["base"]
    model = loaded(base).model
    skipped = ["lm_head", "model.vision_tower", "model.language_model.layers.1.mlp"]
    settings = transformers.AutoConfig.from_pretrained(base)
    set_keys(base, quantization_config=settings.quantization_config | {"llm_int8_skip_modules": skipped})
    assert torch.equal(logits(model), logits(loaded(base, Trait.LIBRARY_READING).model))


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "mixtral"])
def test_fp8_with_one_scale_for_a_matrix_is_scaled(tmp_path: Path, family: str) -> None:
    plain = make_model(family, tmp_path)
    quantized = shutil.copytree(plain, tmp_path / "fp8")
    meant = {name: tensor.clone() for name, tensor in load_file(plain / WEIGHTS).items()}
    stored = dict(meant)
    for name in [name for name in meant if "_proj" in name or ".experts." in name]:
        scale = meant[name].abs().max() / 448
        stored[name] = (meant[name] / scale).to(torch.float8_e4m3fn)
        stored |= {f"{name}_scale": scale, name.replace("weight", "input_scale"): torch.tensor(0.1)}
        meant[name] = stored[name].float() * scale
    save_file(meant, plain / WEIGHTS)
    save_file(stored, quantized / WEIGHTS)
    set_keys(quantized, quantization_config={"quant_method": "fp8", "activation_scheme": "static"})
    assert torch.equal(logits(loaded(quantized).model), logits(loaded(plain).model))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "keys", "words"),
    [
        ({"quantization_config": SCHEMES["awq"] | {"version": "gemv"}}, {}, "gemv"),
        ({"quantization_config": SCHEMES["awq"], "model_type": "starcoder2"}, {}, "activation"),
        ({"quantization_config": SCHEMES["gptq"] | {"checkpoint_format": "marlin"}}, {}, "marlin"),
        ({"quantization_config": SCHEMES["gptq"] | {"pack_dtype": "int16"}}, {}, "int16"),
        ({"quantization_config": SCHEMES["gptq"]}, {"trainable": "scales"}, "scales.*gptq"),
        ({"quantization_config": SCHEMES["gptq"]}, {"quantization": {"bits": 4}}, "again"),
        ({"quantization_config": SCHEMES["actorder"] | {"format": "marlin-24"}}, {}, "sparse"),
        ({"quantization_config": SCHEMES["actorder"] | {"format": "int-quantized"}}, {}, "actorder"),
        ({"quantization_config": {"quant_method": "modelopt"}}, {}, "modelopt"),
        ({"quantization_config": {"bits": 4, "group_size": 64}}, {}, "quant_method"),
        ({"compression_config": SCHEMES["actorder"]}, {}, "compression_config"),
    ],
)
def test_the_rest_is_refused_without_weights(tmp_path: Path, settings: Any, keys: Any, words: str) -> None:
    base = make_model("llama", tmp_path)
    (base / WEIGHTS).unlink()
    set_keys(base, **settings)
    for prepare in (dry_run, load_model):
        with pytest.raises(ModelError, match=words):
            prepare(configured(base, **keys))


def test_a_stored_run_leaves_gptq_to_transformers(tmp_path: Path) -> None:
    base = make_model("llama", tmp_path)
    set_keys(base, quantization_config=SCHEMES["gptq"])
    assert loaded_format(configured(base, Trait.LIBRARY_READING).model_keys) == "gptq"
