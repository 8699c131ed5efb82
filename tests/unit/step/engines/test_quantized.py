"""Bases of subspace adapters for the models that vLLM serves: quantized ones, and those that need several GPUs."""

from __future__ import annotations

import json
import shutil
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load as load_bytes
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import SENTENCES, make_model
from tests.support.vllm_checkpoints import ROOT, write_model, write_python
from zoray.errors import ModelError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.step.engines.dequantizing import QuantizedLinear, dequantize, load_quantized
from zoray.step.engines.vllm_prober import split_across_devices
from zoray.step.loading.load import load_model, make_trainable_file
from zoray.step.loading.task import load_task
from zoray.step.trainables.subspace_layers import add_subspaces, subspaces_of

SIZES = {
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
}
TOKENS = torch.arange(4, 12)[None]
TASK = {"prompt": "{text}", "reward": "tests.support.reward_functions:variety", "max_new_tokens": 4, "max_length": 32}


def in_vllm(model: Path, **keys: Any) -> RunConfig:
    task = TASK | {"engine": "vllm"}
    return load(write_config(model.parent, kind="reward", base=str(model), task=task, trainable="subspace", **keys))


def bases_of(config: RunConfig) -> dict[str, torch.Tensor]:
    return load_bytes(make_trainable_file(config, load_model(config), load_task(config, load_tokenizer(config))))


def quantized_and_plain(folder: Path, kind: str) -> tuple[Path, Path]:
    """A quantized model, and an ordinary model with the weights that Zoray reads from it."""
    source, quantized = make_model("llama", folder, **SIZES), folder / kind
    write_model(source, quantized, kind, list(SENTENCES))
    plain = shutil.copytree(source, folder / "plain")
    model = load_quantized(in_vllm(quantized))
    weights = {name: parameter.data for name, parameter in model.named_parameters()}
    for name, layer in model.named_modules():
        if isinstance(layer, QuantizedLinear):
            weights[f"{name}.weight"] = layer(torch.eye(layer.in_features)).t().contiguous()
    save_file(weights, plain / "model.safetensors", {"format": "pt"})
    return quantized, plain


def declare(model: Path, scheme: dict[str, Any]) -> None:
    file = model / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"quantization_config": scheme}))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "error"), [("awq", 0.2), ("gptq", 0.2), ("fp8", 0.04)])
def test_weights_stay_quantized_and_are_close_to_the_original(kind: str, error: float, tmp_path: Path) -> None:
    quantized, plain = quantized_and_plain(tmp_path, kind)
    read = load_file(plain / "model.safetensors")
    for name, weight in load_file(tmp_path / "llama" / "model.safetensors").items():
        assert (read[name] - weight).norm() < error * weight.norm(), name
    (quantized / "generation_config.json").write_text('{"eos_token_id": [0, 7]}')
    model = load_quantized(in_vllm(quantized))
    quantized_bytes = sum(tensor.nbytes for tensor in model.state_dict().values())
    assert quantized_bytes < sum(tensor.nbytes for tensor in read.values()) / 3
    assert model.generation_config.eos_token_id == [0, 7]


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["awq", "gptq", "fp8"])
def test_the_gradient_goes_through_quantized_layers(kind: str, tmp_path: Path) -> None:
    bases, expected = (bases_of(in_vllm(model)) for model in quantized_and_plain(tmp_path, kind))
    assert bases.keys() == expected.keys()
    for name in bases:
        assert torch.cosine_similarity(bases[name], expected[name], dim=int(name[-1] == "V")).abs().min() > 0.99


@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".venv-vllm/.stamp").exists(), reason="there is no vLLM here: `make vllm` installs it")
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() != "AVX2", reason="elsewhere vLLM computes in 16 bits")
@pytest.mark.parametrize(("kind", "processes"), [("awq", 2), ("gptq", 1)])
def test_vllm_on_a_quantized_and_split_model_learns_the_same_as_transformers_on_its_plain_copy(
    kind: str, processes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """vLLM reads the checkpoint itself, so this also checks how Zoray reads it."""
    quantized, plain = quantized_and_plain(tmp_path, kind)
    write_python(tmp_path)
    monkeypatch.setenv("ZORAY_VLLM_PYTHON", str(tmp_path / "python"))
    keys = {"kind": "reward", "method": None, "learning_rate": None, "max_steps": 3}
    task = TASK | {"engine": "vllm", "engine_args": [f"--tensor-parallel-size={processes}", "--enforce-eager"]}
    first = build_run(tmp_path / "first", base=str(quantized), task=task, trainable="subspace", **keys)
    same = {"subspace": {"file": str(first.folder.path / "core.safetensors")}}
    second = build_run(tmp_path / "second", base=str(plain), task=TASK, trainable=same, **keys)
    for name, adapter in subspaces_of(first.model).items():
        assert adapter.R.weight.any() and torch.equal(adapter.R.weight, subspaces_of(second.model)[name].R.weight)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["llama", "mixtral"])
def test_fp8_in_blocks_is_read_as_transformers_reads_it(architecture: str, tmp_path: Path) -> None:
    model = make_model(architecture, tmp_path, **SIZES, attention_bias=True)
    tensors = load_file(model / "model.safetensors")
    for name, weight in list(tensors.items()):
        if name.endswith("_proj.weight") or ".experts." in name:
            tensors[name] = (100 * weight).to(torch.float8_e4m3fn)
            tensors[f"{name}_scale_inv"] = 0.5 ** torch.randint(5, 9, (len(weight) // 32, weight.shape[1] // 64))
    save_file(tensors, model / "model.safetensors", {"format": "pt"})
    declare(model, {"quant_method": "fp8", "weight_block_size": [32, 64], "dequantize": True})
    expected = AutoModelForCausalLM.from_pretrained(model).float()(TOKENS).logits
    torch.testing.assert_close(load_quantized(in_vllm(model))(TOKENS).logits, expected)


@pytest.mark.slow
def test_layers_that_transformers_renames_stay_quantized(tmp_path: Path) -> None:
    model, _ = quantized_and_plain(tmp_path, "awq")
    expected, file = load_quantized(in_vllm(model))(TOKENS).logits, model / "model.safetensors"
    save_file({name.removeprefix("model."): tensor for name, tensor in load_bytes(file.read_bytes()).items()}, file)
    renamed = load_quantized(in_vllm(model))
    assert isinstance(renamed.model.layers[0].mlp.up_proj, QuantizedLinear)
    torch.testing.assert_close(renamed(TOKENS).logits, expected)


def test_compressed_tensors_with_and_without_zero_points() -> None:
    scheme = {"quant_method": "compressed-tensors", "config_groups": {"all": {"weights": {"num_bits": 4}}}}
    counting = torch.tensor([[0x76543210]], dtype=torch.int32)
    parts = {"weight_packed": counting.expand(8, 1), "weight_scale": torch.tensor([[1.0, 10]] * 8)}
    assert dequantize(parts, scheme)[2].tolist() == [-8, -7, -6, -5, -40, -30, -20, -10]
    parts["weight_zero_point"] = counting.expand(1, 2)
    assert dequantize(parts, scheme)[2].tolist() == [-2, -1, 0, 1, 20, 30, 40, 50]


def test_fp8_has_one_scale_or_smaller_last_blocks() -> None:
    weight, scales = torch.ones(4, 4).to(torch.float8_e4m3fn), torch.tensor([[1.0, 2], [3, 4]])
    assert dequantize({"weight": weight, "weight_scale": torch.tensor(2.0)}, {}).tolist() == [[2] * 4] * 4
    in_blocks = dequantize({"weight": weight, "weight_scale_inv": scales}, {"weight_block_size": [3, 3]})
    assert in_blocks.tolist() == [[1, 1, 1, 2]] * 3 + [[3, 3, 3, 4]]


def test_gptq_in_8_bits_with_reordered_groups() -> None:
    parts = {
        "qweight": torch.full((1, 4), 0x7F808182, dtype=torch.int32),  # 130, 129, 128, 127
        "qzeros": torch.full((2, 1), 0x7F7F7F7F, dtype=torch.int32),  # 128
        "scales": torch.tensor([[1.0] * 4, [10.0] * 4]),
        "g_idx": torch.tensor([1, 0, 0, 1], dtype=torch.int32),
    }
    assert dequantize(parts, {"quant_method": "gptq", "bits": 8}).tolist() == [[20, 1, 0, -10]] * 4


@pytest.mark.slow
def test_unknown_formats_and_damaged_files_get_advice(tmp_path: Path) -> None:
    model, _ = quantized_and_plain(tmp_path, "gptq")
    file = model / "model.safetensors"
    tensors = load_bytes(file.read_bytes())
    for damage, message in (
        (lambda: save_file({k: v for k, v in tensors.items() if "norm" not in k}, file), r"layernorm\.weight"),
        (lambda: save_file({k: v for k, v in tensors.items() if "qzeros" not in k}, file), "qzeros"),
        (lambda: file.write_bytes(b"short"), "header"),
        (lambda: declare(model, {"quant_method": "gptq", "bits": 5}), "5 bits"),
    ):
        damage()
        with pytest.raises(ModelError, match=message) as raised:
            bases_of(in_vllm(model))
        assert "trainable.subspace.file" in raised.value.advice


@pytest.mark.release
def test_a_model_on_two_fake_gpus_looks_like_a_model_on_one(tmp_path: Path) -> None:
    model = make_model("llama", tmp_path, **SIZES, tie_word_embeddings=True)
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:  # a fake GPU changes torch for good
        pool.submit(run_on_shards_fake_gpus, model).result()


def run_on_shards_fake_gpus(folder: Path) -> None:
    """Fake tensors compute nothing, but refuse an operation on tensors of two devices."""
    from tests.support.fake_gpu import FakeGPU

    model = AutoModelForCausalLM.from_pretrained(folder)
    name = "model.layers.1.mlp.down_proj"
    with FakeGPU(), torch.no_grad():
        split_across_devices(model, ["cuda:0", "cuda:1"])
        add_subspaces(model, {f"{name}.U": torch.ones(128, 1), f"{name}.V": torch.ones(1, 256)})
        assert [block.mlp.down_proj.weight.device.index for block in model.model.layers] == [0, 1]
        assert model(torch.ones(1, 4, dtype=torch.long, device="cuda:0")).logits.device.index == 0
    assert model.lm_head.weight is model.model.embed_tokens.weight


@pytest.mark.gpu
@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")
def test_two_gpus_find_the_same_bases_as_one(tmp_path: Path) -> None:
    model, _ = quantized_and_plain(tmp_path, "awq")
    one, two = (bases_of(in_vllm(model, gpus_per_replica=count, dtype="bfloat16")) for count in (1, 2))
    torch.testing.assert_close(one, two)
