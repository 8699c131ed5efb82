"""A run opens on another machine: with other CPU kernels, another quantizer, and its files in other places."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from launch.results.evaluate import evaluate
from launch.results.export import export
from launch.results.verify import verify
from tests.support.configs import inheriting, model_config
from tests.support.run_builder import build_run
from tests.support.tiny_models import make_model
from zoray.errors import DataError, LedgerError, ModelError, RunError
from zoray.model.weights.digests import base_digest
from zoray.schema.traits import Trait
from zoray.step.loading.drawn_adapters import UniformKernel
from zoray.step.loading.load import load_model

DRAWN = (Trait.LIBRARY_INITIALIZATION, Trait.DIGEST_BY_INDEX)  # no run has the first without the second
LORA = {"lora": {"r": 2}}


def test_new_weights_do_not_come_from_torchs_generator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trainable = {"lora": {"r": 16, "target_modules": ["query", "word_embeddings"]}}
    run = model_config(make_model("bert", tmp_path), "classification", trainable=trainable)
    model = load_model(run, num_labels=3)
    monkeypatch.setattr(torch, "manual_seed", lambda seed: torch.default_generator.manual_seed(seed + 1))
    assert base_digest(load_model(run, num_labels=3)) == base_digest(model)
    deviations = {"pooler.dense.modules_to_save": 0.02, "lora_A": (3 * 32) ** -0.5, "lora_embedding_B": 1.0}
    for part, deviation in deviations.items():
        values = next(p for name, p in model.named_parameters() if part in name).detach()
        assert values.square().mean().sqrt() == pytest.approx(deviation, rel=0.1)


@pytest.mark.parametrize("bits", [4, 8])
def test_a_quantized_model_is_known_by_its_checkpoint(tmp_path: Path, bits: int) -> None:
    from safetensors.torch import load, save_file

    folder = make_model("llama", tmp_path)
    run = model_config(folder, trainable=LORA, quantization={"bits": bits})
    model = load_model(run)
    digest = base_digest(model)
    for parameter in model.parameters():
        if not parameter.is_floating_point():
            parameter.data.view(-1)[0] ^= 1  # as the quantizer of a GPU does
    assert base_digest(model) == digest
    weights = load((folder / "model.safetensors").read_bytes())
    weights["model.layers.0.mlp.up_proj.weight"][0, 0] += 1
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    assert base_digest(load_model(run)) != digest


@pytest.mark.release
def test_runs_verify_with_other_cpu_kernels(tmp_path: Path) -> None:
    base = str(make_model("bert", tmp_path))
    runs = [
        build_run(tmp_path / "head", kind="classification", base=base, trainable=LORA, max_steps=2),
        build_run(tmp_path / "sketches", "llama", estimator="backprop", trainable=LORA, dtype="bfloat16", max_steps=2),
        build_run(tmp_path / "old", "llama", trainable=LORA, traits=DRAWN, max_steps=2),
    ]
    code = "import sys\nfrom launch.results.verify import verify\nfor run in sys.argv[1:]: verify(run, 'runs')"
    command = [sys.executable, "-c", code, *(str(run.folder.path) for run in runs)]
    done = subprocess.run(command, env=os.environ | {"ATEN_CPU_CAPABILITY": "default"}, capture_output=True, text=True)
    assert done.stdout.count("as on the replicas") == len(runs), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("fused", [False, True])
def test_old_adapters_of_either_kernel_are_found(tmp_path: Path, fused: bool, capsys: Any) -> None:
    with UniformKernel(fused):
        model = load_model(model_config(make_model("gpt2", tmp_path), trainable=LORA, **inheriting(*DRAWN)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("zoray.step.loading.load.load_model", lambda *_, **__: model)
        run = build_run(tmp_path, trainable=LORA, traits=DRAWN, max_steps=1)
    verify("tiny", run.output_dir)
    assert f"{run.digests[1]:016x} as on the replicas" in capsys.readouterr().out


@pytest.mark.slow
def test_a_run_that_was_moved(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = build_run(tmp_path / "old", max_steps=1)
    new = Path(shutil.move(tmp_path / "old", tmp_path / "new"))
    runs, model = str(new / "runs"), [f"model={new}/base/gpt2"]
    with pytest.raises(ModelError, match="model=FOLDER"):
        verify("tiny", runs)
    with pytest.raises(DataError, match=r"task\.train=PATH task\.eval=PATH"):
        evaluate("tiny", None, True, runs, model)
    with pytest.raises(RunError, match="seed = 0"):
        verify("tiny", runs, [*model, "seed=1"])
    with pytest.raises(LedgerError, match="another base model"):
        verify("tiny", runs, [f"model={make_model('gpt2', tmp_path, initializer_range=0.1)}"])
    verify("tiny", runs, model)
    export("tiny", str(tmp_path / "out"), None, False, runs, model)
    assert capsys.readouterr().out.count(f"{run.digests[1]:016x}") == 2
    evaluate("tiny", None, True, runs, [*model, f"task.train={new}/train.jsonl", f"task.eval={new}/eval.jsonl"])
    assert json.loads(capsys.readouterr().out)["loss"] == pytest.approx(run.evaluations[1].loss)
