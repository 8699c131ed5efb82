"""`quantization` of the experts that transformers holds in one tensor."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.modules.module import register_module_parameter_registration_hook

from launch.results.verify import verify
from tests.support.configs import with_traits
from tests.support.families import TOKEN_IDS, exported, load_plain, logits, make_family
from tests.support.run_builder import build_run, write_config
from zoray.model.forward import experts
from zoray.model.forward.experts import Format
from zoray.model.forward.packed_weights import packed_parameters, unpack_parameters
from zoray.model.weights.checkpoint import load_checkpoint, meta_model
from zoray.model.weights.digests import base_digest
from zoray.model.weights.experts import experts_to_quantize
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema.traits import Trait
from zoray.step.batches import Batches
from zoray.step.loading.check import Reference
from zoray.step.loading.load import load_model, load_placed, make_replica
from zoray.step.loading.task import load_task

LORA = {"lora": {"r": 2, "target_modules": "all-linear"}}
BATCH = {"input_ids": TOKEN_IDS, "attention_mask": torch.ones_like(TOKEN_IDS), "labels": TOKEN_IDS}


def configured(folder: Path, family: str = "Qwen3-MoE", bits: int = 4, **keys: Any) -> Any:
    keys = {"trainable": LORA, "quantization": {"bits": bits}, "optimizer": "adamw"} | keys
    return load(write_config(folder, base=make_family(family, folder), **keys))


@pytest.mark.parametrize("kind", ["nf4", "fp4"])
def test_4_bits_are_those_of_bitsandbytes(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    monkeypatch.setattr(experts, "_BLOCKS_AT_ONCE", 7)
    values = torch.randn(3, 5, 128).bfloat16()
    packing = Format(kind, (3, 5, 128), torch.bfloat16)
    packed = packing.pack(values)
    assert packed.nbytes * 8 == 4.5 * values.numel()
    assert torch.equal(packing.unpack(packed), dequantize_4bit(*quantize_4bit(values, blocksize=64, quant_type=kind)))


@pytest.mark.parametrize(("kind", "error"), [("nf4", 0.11), ("int8", 0.01)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_rows_of_any_length_and_size_are_rounded_alone(kind: str, error: float, dtype: torch.dtype) -> None:
    values = (torch.randn(3, 8, 71) * torch.tensor([1e-4, 0, 100])[:, None, None]).to(dtype)
    packing = Format(kind, (3, 8, 71), dtype)
    for rounded, original in zip(packing.unpack(packing.pack(values)), values, strict=True):
        assert (rounded - original).norm() <= error * original.norm()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "bits"), [("Qwen3-MoE", 4), ("Mixtral", 8), ("gpt-oss", 4), ("Llama 4", 4), ("Granite 4", 4)]
)
def test_passes_are_those_of_the_rounded_weights_and_keep_one_block_of_them(
    family: str, bits: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = configured(tmp_path, family, bits)
    placed = []  # what a weight store's hook sees
    with register_module_parameter_registration_hook(lambda _, __, parameter: placed.append(parameter)):
        model = load_checkpoint(config).model
    formats = packed_parameters(model)
    assert len(formats) == 4 and formats == experts_to_quantize(config, meta_model(config))
    assert not {tuple(p.shape) for p in placed if not p.is_meta} & {packing.shape for packing in formats.values()}
    original = load_plain(config.model)
    for name, packing in formats.items():
        assert torch.equal(model.get_parameter(name), packing.pack(original.get_parameter(name)))

    replica = make_replica(config, load_model(config), b"")
    ranks = [(spec.rows, spec.cols) for spec in replica.layout.specs]
    unpack = Format.unpack
    copies = []
    alive = []

    def counted(packing: Format, packed: torch.Tensor) -> torch.Tensor:
        values = unpack(packing, packed)
        copies.append(StorageWeakRef(values.untyped_storage()))
        alive.append(sum(not copy.expired() for copy in copies))
        return values

    def gradient(checkpointing: bool) -> torch.Tensor:
        return replica.backward_runner(BATCH).backward(0, BATCH, ranks, checkpointing)[1].sketches

    monkeypatch.setattr(Format, "unpack", counted)
    gradients = [gradient(True), gradient(False)]
    assert max(alive) == 2
    unpack_parameters(replica.model)
    expected = gradient(False)
    assert expected.any() and all(torch.equal(found, expected) for found in gradients)


@pytest.mark.slow
def test_the_load_check_passes_and_the_digest_does_not_depend_on_the_rounding(tmp_path: Path) -> None:
    config = configured(tmp_path, "gpt-oss", dtype="bfloat16")
    task = load_task(config, load_tokenizer(config))
    reference = Reference(config, task.tokenizer, "cpu")
    model, memory = load_placed(config, reference=reference)
    replica = make_replica(config, model, b"", task.objective, memory)
    replica.run_self_check(Batches(config, task).first())
    reference.check(replica)
    digest = base_digest(model)
    model.get_parameter(next(iter(packed_parameters(model)))).data[0] ^= 1
    assert base_digest(model) == digest


@pytest.mark.slow
def test_older_runs_and_adapted_experts_stay_unquantized(tmp_path: Path) -> None:
    older = with_traits(configured(tmp_path), Trait.PLAIN_EXPERTS)
    assert not packed_parameters(load_model(older)) and not experts_to_quantize(older, meta_model(older))
    adapted = configured(tmp_path, trainable={"lora": {"target_modules": ["q_proj", "up_proj"]}})
    assert any("not quantized" in note for note in load_checkpoint(adapted).notes)
    assert any("experts" in name for name, p in load_model(adapted).named_parameters() if p.requires_grad)


def in_mxfp4(folder: Path) -> None:
    """Give a checkpoint of gpt-oss random experts in the format in which it is published."""
    settings = json.loads((folder / "config.json").read_text()) | {"intermediate_size": 32}
    tensors = load_file(folder / "model.safetensors")
    for name in [name for name in tensors if name.endswith("_proj") and "experts" in name]:
        outputs = 64 if name.endswith("gate_up_proj") else 32
        del tensors[name]
        tensors[f"{name}_blocks"] = torch.randint(256, (4, outputs, 1, 16), dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.full((4, outputs, 1), 121, dtype=torch.uint8)
        tensors[f"{name}_bias"] = torch.zeros(4, outputs)
    for file in ("model.safetensors", "config.json"):
        (folder / file).unlink()
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps(settings | {"quantization_config": {"quant_method": "mxfp4"}}))


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "keys"),
    [("Qwen3-MoE", {"optimizer": "adamw"}), ("Mixtral", {}), ("gpt-oss", {"optimizer": "adamw"})],
    ids=["adamw", "spsa", "mxfp4"],
)
def test_a_run_verifies_and_its_merged_export_has_the_experts_that_it_trained_with(
    family: str, keys: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = make_family(family, tmp_path)
    if family == "gpt-oss":
        in_mxfp4(Path(base))
    keys = keys | {"trainable": LORA, "quantization": {"bits": 4}, "learning_rate": 1e-2, "max_steps": 2}
    run = build_run(tmp_path, base=base, **keys)
    assert packed_parameters(run.model) and len(set(run.digests.values())) == 3
    verify("tiny", run.output_dir)
    assert "verified" in capsys.readouterr().out
    torch.testing.assert_close(logits(load_plain(exported(run))), logits(run.model), atol=1e-4, rtol=0)
    exported(run, adapter=True)
    said = " ".join("".join(capsys.readouterr()).split())
    assert "quantized experts" in said and ("BitsAndBytesConfig" in said) == (family != "gpt-oss")
