"""An adapter is verified and exported without the base weights, and a whole model without holding it in memory."""

from __future__ import annotations

import errno
import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from launch.results import stored
from launch.results.compact import compact
from launch.results.export import export
from launch.results.verify import verify
from tests.support.families import make_family
from tests.support.private_classes import private_keys
from tests.support.run_builder import BuiltRun, build_run
from tests.support.tiny_models import make_model, make_tokenizer
from zoray.errors import ModelError, NumericsError, ResourceError, RunError
from zoray.model.weights import experts, mapped
from zoray.model.weights.checkpoint import read_checkpoint
from zoray.run.export import Export
from zoray.schema.traits import Trait

LORA = {"lora": {"r": 2, "target_modules": "all-linear"}}
ADAMW: dict[str, Any] = {"optimizer": "adamw", "trainable": LORA, "max_steps": 2, "batch_size": 2}


def without_weights(run: BuiltRun, folder: Path) -> list[str]:
    """Return the override for a copy of the base model that has only its settings and its tokenizer."""
    shutil.copytree(run.config.model, folder / "bare", ignore=shutil.ignore_patterns("*.safetensors"))
    return [f"model={folder / 'bare'}"]


def adapter_of(folder: Path) -> tuple[bytes, dict[str, Any]]:
    settings = json.loads((folder / "adapter_config.json").read_text())
    settings["target_modules"].sort()
    del settings["base_model_name_or_path"]
    return (folder / "adapter_model.safetensors").read_bytes(), settings


@pytest.fixture(scope="module")
def lora(tmp_path_factory: pytest.TempPathFactory) -> BuiltRun:
    return build_run(tmp_path_factory.mktemp("lora"), "llama", **ADAMW)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "kind", "keys"),
    [
        ("llama", "causal_lm", {"quantization": {"bits": 4}, "dtype": "bfloat16"}),
        ("gpt2", "causal_lm", {"quantization": {"bits": 8}, "dtype": "bfloat16"}),
        ("llama", "classification", {"trainable": {"lora": {"r": 2, "freeze_a": True}}, "backprop_blocks": 1}),
    ],
)
def test_an_adapter_needs_no_base_weights(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], model: str, kind: str, keys: dict[str, Any]
) -> None:
    run = build_run(tmp_path, kind=kind, base=str(make_model(model, tmp_path)), **ADAMW | keys)
    bare = without_weights(run, tmp_path)
    verify("tiny", run.output_dir, bare)
    export("tiny", str(tmp_path / "alone"), None, True, run.output_dir, bare)
    said = capsys.readouterr().out
    assert said.count(f"{run.digests[2]:016x}") == 2 and said.count("--check-base") == 2
    assert "verified" not in said.splitlines(), "the verdict itself must say what was left out"
    export("tiny", str(tmp_path / "checked"), None, True, run.output_dir, check_base=True)
    assert "--check-base" not in capsys.readouterr().out
    assert adapter_of(tmp_path / "alone") == adapter_of(tmp_path / "checked")
    names = [{file.name for file in (tmp_path / name).iterdir()} for name in ("alone", "checked")]
    assert names[0] == names[1]
    with pytest.raises(ModelError):
        verify("tiny", run.output_dir, bare, check_base=True)


@pytest.mark.slow
def test_a_later_digest_proves_an_earlier_step(
    lora: BuiltRun, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    export("tiny", str(tmp_path / "out"), 1, True, lora.output_dir, without_weights(lora, tmp_path))
    assert f"{lora.digests[1]:016x}" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 2])
def test_other_first_weights_are_noticed(
    lora: BuiltRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    monkeypatch.setattr("zoray.model.weights.initial.initialize_adapters", lambda model, seed: None)
    with pytest.raises(NumericsError, match=f"{lora.digests[2]:016x}"):
        export("tiny", str(tmp_path / "out"), step, True, lora.output_dir)
    assert list((tmp_path / "out").iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("targets", [["q_proj"], ".*(_proj|lm_head)"])
def test_peft_must_load_exactly_the_written_tensors(
    lora: BuiltRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, targets: Any
) -> None:
    write = Export.write

    def with_other_targets(self: Export, model: Any, folder: Path) -> None:
        write(self, model, folder)
        path = folder / "adapter_config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"target_modules": targets}))

    monkeypatch.setattr(Export, "write", with_other_targets)
    with pytest.raises(NumericsError, match="lora_A"):
        export("tiny", str(tmp_path / "out"), None, True, lora.output_dir)


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("case", ["no digest", "drawn adapters", "token rows", "trained head"])
def test_the_base_model_is_loaded_if_the_adapter_needs_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], case: str
) -> None:
    keys: dict[str, Any] = {
        "no digest": {"digest": False},
        "drawn adapters": {"traits": (Trait.LIBRARY_INITIALIZATION, Trait.DIGEST_BY_INDEX)},
        "trained head": {"kind": "classification"},
    }.get(case, {})
    if case == "token rows":
        keys = {"trainable_tokens": [make_tokenizer("llama").eos_token]}
    run = build_run(tmp_path, "llama", trainable=LORA, max_steps=1, **keys)
    verify("tiny", run.output_dir)
    capsys.readouterr()
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    said = capsys.readouterr()
    assert "base model is loaded" in said.err and "--check-base" not in said.out


@pytest.mark.slow
def test_an_adapter_is_replayed_apart_from_its_base_model(lora: BuiltRun, monkeypatch: pytest.MonkeyPatch) -> None:
    """That is how a GPU replays it, also if the model does not fit there."""
    replayed = []
    replay = stored.replay
    monkeypatch.setattr(stored, "_has_gpu", lambda: True)
    monkeypatch.setattr(stored, "replay", lambda replica, *rest: (replayed.append(replica), replay(replica, *rest)))
    replica = stored.restore(*stored.open_run("tiny", lora.output_dir))
    assert replica.has_base and (replica.step, replica.digest()) == (2, lora.digests[2])
    assert [other.has_base for other in replayed] == [False]


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "keys"),
    [("Qwen3-MoE", {}), ("Gemma 3", {}), ("Llama 3", {"quantization": {"bits": 4}})],
)
def test_a_whole_model_waits_in_files_and_is_written_in_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, keys: dict[str, Any]
) -> None:
    from transformers import PreTrainedModel

    run = build_run(tmp_path, base=make_family(family, tmp_path), **ADAMW | keys)
    export("tiny", str(tmp_path / "whole"), None, False, run.output_dir)
    in_memory = []
    save = PreTrainedModel.save_pretrained
    logits = Export._logits

    def note(model: Any) -> None:
        frozen = [(name, p) for name, p in model.named_parameters() if "lora_" not in name and 0 not in p.stride()]
        in_memory.extend(name for name, parameter in frozen if parameter.untyped_storage().resizable())

    monkeypatch.setattr(PreTrainedModel, "save_pretrained", lambda m, *a, **k: note(m) or save(m, *a, **k))
    monkeypatch.setattr(Export, "_logits", lambda self, model: note(model) or logits(self, model))
    monkeypatch.setattr("zoray.run.export._SHARD_SIZE", "10KB")
    folder = tmp_path / "shards"
    export("tiny", str(folder), None, False, run.output_dir)
    assert in_memory == []
    whole = read_checkpoint(tmp_path / "whole")
    index = json.loads((folder / "model.safetensors.index.json").read_text())
    assert index["weight_map"].keys() == whole.keys() and len(set(index["weight_map"].values())) > 2
    assert index["metadata"]["total_size"] == sum(tensor.nbytes for tensor in whole.values())
    assert all(torch.equal(load_file(folder / file)[name], whole[name]) for name, file in index["weight_map"].items())
    others = [
        {file.name for file in path.iterdir() if "model" not in file.name} for path in (folder, tmp_path / "whole")
    ]
    assert others[0] == others[1] and not any(name.startswith(".") for name in others[0])


def test_a_full_disk_while_the_model_loads(lora: BuiltRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(values: torch.Tensor) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("zoray.model.weights.mapped.bytes_of", full)
    with pytest.raises(ResourceError, match="No space left"):
        export("tiny", str(tmp_path / "out"), None, False, lora.output_dir)
    assert list((tmp_path / "out").iterdir()) == []


def test_a_killed_export_would_leave_no_weights_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[Path] = []
    bytes_of = mapped.bytes_of
    monkeypatch.setattr(mapped, "bytes_of", lambda values: seen.extend(tmp_path.iterdir()) or bytes_of(values))
    monkeypatch.delenv("HF_DEACTIVATE_ASYNC_LOAD", raising=False)
    with mapped.weights_in_files(tmp_path):
        layer = torch.nn.Linear(3, 3)
    assert seen == [] and not layer.weight.untyped_storage().resizable()
    assert "HF_DEACTIVATE_ASYNC_LOAD" not in os.environ


@pytest.mark.release
def test_a_private_adapter_has_the_new_layers_that_it_did_not_train(tmp_path: Path) -> None:
    """The checkpoint lacks the pooler. It is frozen, so no digest of the run covers it."""
    base = str(make_model("bert", tmp_path, head="masked_lm"))
    run = build_run(tmp_path, base=base, **private_keys(tmp_path, trainable="lora", max_steps=1))
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    assert any("pooler" in name for name in load_file(tmp_path / "out" / "adapter_model.safetensors"))


@pytest.mark.release
def test_a_step_between_the_snapshots_of_a_compacted_run_is_out_of_reach(tmp_path: Path) -> None:
    run = build_run(tmp_path, "llama", snapshots=(1,), **ADAMW | {"max_steps": 8})
    (run.folder.path / "metrics/digests.jsonl").unlink()
    for step in (1, 8):
        run.folder.append("digests", {"step": step, "digest": f"{run.digests[step]:016x}"})
    compact("tiny", None, True, run.output_dir)
    with pytest.raises(RunError, match="Step 2 is out of reach"):
        export("tiny", str(tmp_path / "out"), 2, True, run.output_dir)


@pytest.mark.release
def test_a_streamed_model_is_never_quantized_whole_onto_a_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = build_run(tmp_path, "llama", quantization={"bits": 4}, **ADAMW)
    devices = []
    arguments = experts.quantization_arguments
    monkeypatch.setattr(experts, "quantization_arguments", lambda *given: devices.append(given[1]) or arguments(*given))
    places = ["memory={kind: streamed}", "gpus_per_replica=1"]
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir, places, check_base=True)
    assert devices == ["cpu", "cpu"]
