"""Frozen weights in few bits: training reads them, and a replay from the ledger gives the same adapter."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from launch.results.export import export
from launch.results.verify import verify
from tests.support.configs import with_traits
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import QUANTIZABLE_SIZES, make_model
from zoray.config import load
from zoray.errors import ConfigError, LedgerError
from zoray.model.weights.bnb import quantized_layers
from zoray.model.weights.digests import base_digest
from zoray.run_file.load import dump
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model

LORA = {"lora": {"r": 1, "target_modules": "all-linear"}}


@pytest.mark.every(4)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("bits", "trainable"), [(4, LORA), (8, "head"), (4, "subspace"), (4, {"subspace": {"bases": "weights"}})]
)
def test_a_run_on_quantized_weights(
    tmp_path: Path, bits: int, trainable: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    import peft
    import torch
    import transformers

    base = str(make_model("llama", tmp_path, **QUANTIZABLE_SIZES))
    label_words = {"task": {"prompt": "{text}", "label_words": {"bad": " dull", "good": " warm"}}}
    kind = {"kind": "classification", **label_words} if trainable == "head" else {}
    run = build_run(
        tmp_path, base=base, trainable=trainable, quantization={"bits": bits}, learning_rate=1e-2, max_steps=3, **kind
    )
    narrow = [p for p in run.model.parameters() if p.dtype in (torch.uint8, torch.int8)]
    assert sum(p.numel() for p in narrow) and len(set(run.digests.values())) == 4
    verify("tiny", run.output_dir)
    assert "verified" in capsys.readouterr().out
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(base), tmp_path / "out")


def types_of(model: Any) -> set[str]:
    return {layer.weight.quant_type for layer in quantized_layers(model).values()}


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ([], "nf4"),
        (["quantization.type=fp4"], "fp4"),
    ],
)
def test_the_type_of_4_bits(tmp_path: Path, keys: list[str], expected: str) -> None:
    config = load(write_config(tmp_path, trainable="lora", quantization={"bits": 4}), keys)
    (tmp_path / "config.yaml").write_text(dump(config))
    assert types_of(load_model(load(tmp_path / "config.yaml", stored=True))) == {expected}


def test_8_bits_have_no_type(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"quantization\.type"):
        load(write_config(tmp_path, trainable="lora", quantization={"bits": 8, "type": "nf4"}))


@pytest.mark.slow
def test_a_run_keeps_fp4(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = build_run(tmp_path, trainable="lora", quantization={"bits": 4, "type": "fp4"}, max_steps=1)
    assert types_of(run.model) == {"fp4"}
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    assert '"fp4"' in "".join(capsys.readouterr())
    stored = run.folder.path / "config.yaml"
    stored.write_text(stored.read_text().replace("type: fp4", "type: nf4"))
    with pytest.raises(LedgerError, match=r"base model|quantization\.type"):
        export("tiny", str(tmp_path / "other"), None, True, run.output_dir, check_base=True)


def test_a_stored_run_keeps_the_quantized_layers_of_its_head(tmp_path: Path) -> None:
    base = str(make_model("bert", tmp_path, head="classification"))
    config = load(write_config(tmp_path, kind="classification", base=base, trainable="head", quantization={"bits": 4}))
    new, stored = (
        set(quantized_layers(load_model(each, num_labels=2)))
        for each in (config, with_traits(config, Trait.QUANTIZED_HEAD))
    )
    assert new < stored and all("pooler" in name for name in stored - new)


@pytest.mark.slow
def test_4_bit_weights_stay_as_loaded_on_a_cpu_with_bfloat16_instructions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import bitsandbytes
    import torch

    base = str(make_model("llama", tmp_path, **QUANTIZABLE_SIZES))
    config = load(write_config(tmp_path, base=base, trainable=LORA, quantization={"bits": 4}))
    tokens = torch.arange(16).view(2, 8)
    monkeypatch.setattr(bitsandbytes.nn.modules, "has_avx512bf16", lambda: False)
    plain = load_model(config)
    monkeypatch.setattr(bitsandbytes.nn.modules, "has_avx512bf16", lambda: True)
    model = load_model(config)
    with torch.no_grad():
        for _ in range(2):  # a digest between two forwards is what a replica's start does
            assert torch.equal(model(tokens).logits, plain(tokens).logits)
            assert base_digest(model) == base_digest(plain)
