"""`zoray export`: a folder that from_pretrained loads, with the replica's weights bit for bit."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from launch.results.export import export
from tests.support.run_builder import BuiltRun, build_run, weights
from zoray.errors import NumericsError, RunError
from zoray.run.export import Export
from zoray.step.loading.load import load_model

LORA = {"lora": {"r": 2, "target_modules": ["q_proj", "v_proj"]}}


def same_bits(model: nn.Module, expected: nn.Module) -> None:
    """Equal names, dtypes and bits of all weights."""
    ours, theirs = weights(model), weights(expected)
    assert ours.keys() == theirs.keys()
    for name, tensor in theirs.items():
        assert ours[name].dtype == tensor.dtype, name
        assert torch.equal(ours[name].view(torch.uint8), tensor.view(torch.uint8)), name


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> BuiltRun:
    return build_run(tmp_path_factory.mktemp("export"), max_steps=3)


@pytest.fixture(scope="module")
def lora(tmp_path_factory: pytest.TempPathFactory) -> BuiltRun:
    return build_run(tmp_path_factory.mktemp("lora"), "llama", trainable=LORA, learning_rate=10.0, max_steps=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "kind", "dtype"), [("llama", "causal_lm", "bfloat16"), ("bert", "classification", "float32")]
)
def test_the_weights_are_the_replicas(tmp_path: Path, model: str, kind: str, dtype: str) -> None:
    import transformers

    run = build_run(tmp_path, model, kind, dtype=dtype, max_steps=2, learning_rate=1.0)
    assert run.digests[2] != run.digests[0]
    export("tiny", str(tmp_path / "out"), 2, False, run.output_dir)
    classifies = kind == "classification"
    auto: Any = transformers.AutoModelForSequenceClassification if classifies else transformers.AutoModelForCausalLM
    loaded = auto.from_pretrained(tmp_path / "out")
    assert loaded.dtype == getattr(torch, dtype)
    same_bits(loaded, run.model)
    tokenizers = [transformers.AutoTokenizer.from_pretrained(path) for path in (tmp_path / "out", run.config.model)]
    assert len({tuple(tokenizer("the ledger is the run")["input_ids"]) for tokenizer in tokenizers}) == 1
    if classifies:
        assert loaded.config.id2label == {0: "bad", 1: "good"}
    else:
        # Training turns the KV cache off, and generation needs it.
        assert loaded.generation_config.use_cache and getattr(loaded.config, "use_cache", True)


@pytest.mark.slow
def test_an_earlier_step(built: BuiltRun, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    import transformers

    export("tiny", str(tmp_path / "deep" / "er"), 0, False, built.output_dir)
    assert f"{built.digests[0]:016x}" in capsys.readouterr().out
    base = transformers.AutoModelForCausalLM.from_pretrained(built.config.model)
    same_bits(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "deep" / "er"), base)


@pytest.mark.slow
def test_lora_is_merged(lora: BuiltRun, tmp_path: Path) -> None:
    import transformers

    export("tiny", str(tmp_path / "out"), None, False, lora.output_dir)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    merged: Any = copy.deepcopy(lora.model)
    same_bits(loaded, merged.merge_and_unload())


@pytest.mark.slow
def test_lora_as_an_adapter(lora: BuiltRun, tmp_path: Path) -> None:
    import peft
    import transformers

    export("tiny", str(tmp_path / "out"), None, True, lora.output_dir)
    assert not (tmp_path / "out" / "model.safetensors").exists()
    settings = json.loads((tmp_path / "out" / "adapter_config.json").read_text())
    assert settings["base_model_name_or_path"] == lora.config.model
    base = transformers.AutoModelForCausalLM.from_pretrained(lora.config.model)
    same_bits(peft.PeftModel.from_pretrained(base, tmp_path / "out"), lora.model)


@pytest.mark.slow
def test_an_adapter_of_a_run_without_one(built: BuiltRun, tmp_path: Path) -> None:
    with pytest.raises(RunError) as raised:
        export("tiny", str(tmp_path / "out"), None, True, built.output_dir)
    assert raised.value.where == "--adapter"
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
@pytest.mark.parametrize("what", ["file", "folder"])
def test_nothing_is_overwritten(built: BuiltRun, tmp_path: Path, what: str) -> None:
    keep = tmp_path / "out" / "keep" if what == "folder" else tmp_path / "out"
    keep.parent.mkdir(exist_ok=True)
    keep.write_text("mine")
    with pytest.raises(RunError) as raised:
        export("tiny", str(tmp_path / "out"), None, False, built.output_dir)
    assert raised.value.where == str(tmp_path / "out")
    assert keep.read_text() == "mine"


def test_a_failure_leaves_no_part_of_a_model(built: BuiltRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from safetensors import SafetensorError
    from transformers import PreTrainedModel

    save = PreTrainedModel.save_pretrained

    def full(self: Any, folder: Path, **arguments: Any) -> None:
        save(self, folder, **arguments)
        raise SafetensorError("Error while serializing: No space left on device")

    monkeypatch.setattr(PreTrainedModel, "save_pretrained", full)
    with pytest.raises(RunError, match="No space left"):
        export("tiny", str(tmp_path / "out"), 0, False, built.output_dir)
    assert list((tmp_path / "out").iterdir()) == []


def logits(model: nn.Module) -> torch.Tensor:
    with torch.no_grad():
        values: torch.Tensor = model(input_ids=torch.arange(6, 22).view(2, 8)).logits.float()
    return values


def exported(run: BuiltRun, to: Path) -> Any:
    import transformers

    export("tiny", str(to), None, False, run.output_dir)
    return transformers.AutoModelForCausalLM.from_pretrained(to)


TIED = {"lora": {"r": 2, "target_modules": ["c_attn", "lm_head"]}}


@pytest.fixture(scope="module")
def tied(tmp_path_factory: pytest.TempPathFactory) -> BuiltRun:
    return build_run(tmp_path_factory.mktemp("tied"), trainable=TIED, learning_rate=0.3, max_steps=2)


@pytest.mark.slow
def test_an_adapter_of_a_tied_head_leaves_the_embeddings(tied: BuiltRun, tmp_path: Path) -> None:
    model, trained = exported(tied, tmp_path / "out"), tied.model.get_submodule("transformer.wte")
    assert not model.config.tie_word_embeddings and torch.equal(model.transformer.wte.weight, trained.weight)
    assert not torch.equal(model.lm_head.weight, trained.weight)
    torch.testing.assert_close(logits(model), logits(tied.model), rtol=0, atol=1e-5)


@pytest.mark.slow
def test_a_wrong_merge_leaves_no_export(tied: BuiltRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.model.weights.peft._untie_if_adapted", lambda model: None)
    with pytest.raises(NumericsError, match="logits"):
        exported(tied, tmp_path / "out")
    assert list((tmp_path / "out").iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("adapter", [False, True])
def test_a_wrong_file_leaves_no_export(
    lora: BuiltRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, adapter: bool
) -> None:
    from safetensors.torch import load, save_file

    write = Export.write

    def one_bit_off(self: Export, model: nn.Module, folder: Path) -> None:
        write(self, model, folder)
        (path,) = folder.glob("*.safetensors")
        tensors = load(path.read_bytes())
        tensors[min(tensors)].view(torch.int32)[0, 0] ^= 1
        save_file(tensors, path, {"format": "pt"})

    monkeypatch.setattr(Export, "write", one_bit_off)
    with pytest.raises(NumericsError, match=r"\.weight"):
        export("tiny", str(tmp_path / "out"), None, adapter, lora.output_dir)
    assert list((tmp_path / "out").iterdir()) == []


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "targets", "keys", "share"),
    [
        ("gpt2", ["wte"], {}, 1e-3),
        ("gpt2", ["c_attn", "lm_head"], {"dtype": "bfloat16"}, 0.2),
        ("gpt2", ["c_attn", "lm_head"], {"quantization": {"bits": 4}}, 1e-3),
        ("llama", "all-linear", {"quantization": {"bits": 8}}, 0.2),
    ],
)
def test_a_merge_keeps_what_was_learned(
    tmp_path: Path, model: str, targets: Any, keys: dict[str, Any], share: float
) -> None:
    trainable = {"lora": {"r": 2, "target_modules": targets}}
    run = build_run(tmp_path, model, trainable=trainable, learning_rate=0.3, max_steps=2, **keys)
    merged, trained = exported(run, tmp_path / "out"), logits(run.model)
    assert merged.dtype == getattr(torch, run.config.dtype) and not hasattr(merged.config, "quantization_config")
    effect = (trained - logits(load_model(run.config))).norm()
    assert (logits(merged) - trained).norm() < share * effect
