"""`zoray migrate` on the runs in the folder d59b0b2, which that commit made."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from launch.results.evaluate import evaluate
from launch.results.export import export
from launch.results.migrate import migrate
from launch.results.verify import verify
from launch.stored.summary import stored_status
from launch.terminal.outcome import outcome
from tests.support.commands import ZORAY
from tests.support.paths import MODEL
from zoray.errors import ModelError, RunError
from zoray.run.folder import RunFolder
from zoray.run.upgrade.first_config import translate
from zoray.run_file.yaml12 import read_document
from zoray.schema import RunConfig

STORED = Path(__file__).with_name("d59b0b2")


@pytest.fixture
def old(tmp_path, monkeypatch):
    """Copies an old run to where its relative paths hold."""
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))

    def old(name):
        copy = shutil.copytree(STORED / name, tmp_path / "runs" / name)
        config = (copy / "config.yaml").read_text()
        (copy / "config.yaml").write_text(config.replace(": ../", f": {STORED / name}/../"))
        return RunFolder(copy)

    return old


def contents(folder):
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.path.rglob("*") if path.is_file()}


def held_out_loss(folder, capsys):
    capsys.readouterr()
    evaluate(str(folder.path), None, True, "runs")
    return json.loads(capsys.readouterr().out)["loss"]


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["signs", "signs-lora-bfloat16"])
def test_a_ledger_that_today_reproduces_is_carried_over(old, name, tmp_path, capsys):
    run = old(name)
    before = contents(run)
    new = migrate(name, output_dir=str(tmp_path / "runs"))
    assert "4 commits" in capsys.readouterr().out and contents(run) == before
    verify(str(new.path), "runs")
    assert run.last("digests")["digest"] in capsys.readouterr().out
    export(str(new.path), str(tmp_path / "export"), None, False, "runs")
    assert run.last("digests")["digest"] in capsys.readouterr().out
    assert held_out_loss(new, capsys) == pytest.approx(run.last("evaluations")["loss"], abs=1e-2)
    assert list(new.rows("steps")) == list(run.rows("steps"))
    assert f"{run.last('evaluations')['loss']:.4f}" in outcome(new, 4)[0]
    assert (stored_status(new).state, stored_status(new).progress.step) == ("done", 4)
    with pytest.raises(RunError, match="no migration"):
        migrate(str(new.path))
    with pytest.raises(RunError, match=new.name):
        migrate(str(run.path))
    assert (new.ledger / "commits.bin").exists()


@pytest.mark.slow
def test_other_directions_make_the_newest_snapshot_the_base(old, tmp_path, capsys):
    run = old("default")
    before = contents(run)
    new = migrate(str(run.path), str(tmp_path / "new"))
    report = capsys.readouterr().out
    assert "step 3" in report and "inputs" in report and "4 steps" in report
    assert contents(run) == before
    assert (new.config().max_steps, new.config().learning_rate) == (1, pytest.approx(0.025))
    assert (new.path / "original/metrics/steps.jsonl").read_text() == (run.path / "metrics/steps.jsonl").read_text()
    moved = new.path.rename(tmp_path / "moved")
    verify(str(moved), "runs")
    export(str(moved), str(tmp_path / "export"), None, False, "runs")
    expected = load_file(MODEL / "model.safetensors") | load_file(run.snapshots / "step-3" / "weights.safetensors")
    expected = {name: tensor.float() for name, tensor in expected.items()}
    torch.testing.assert_close(load_file(tmp_path / "export" / "model.safetensors"), expected, rtol=0, atol=0)


@pytest.mark.slow
def test_adapters_and_head_are_merged_from_the_parts_of_a_sharded_snapshot(old, capsys):
    run = old("momentum-lora")
    whole = run.snapshots / "step-4" / "weights.safetensors"
    weights = {name: tensor.flatten() for name, tensor in load_file(whole).items()}
    for rank, (start, stop) in enumerate([(0, 50), (50, None)]):
        parts = {name: tensor[start:stop].clone() for name, tensor in weights.items()}
        starts = {"starts": json.dumps(dict.fromkeys(weights, start))}
        save_file(parts, whole.with_name(f"part-{rank}-of-2.safetensors"), starts)
    whole.unlink()
    new = migrate(str(run.path))
    report = capsys.readouterr().out
    assert [words for words in ("step 4", "optimizer.momentum: 0.5", "cosine", "merged") if words not in report] == []
    assert held_out_loss(new, capsys) == pytest.approx(run.last("evaluations")["loss"], abs=1e-4)


@pytest.mark.slow
def test_damage_is_named_and_never_carried_over(old, capsys):
    run = old("momentum-lora")
    newest = run.snapshots / "step-4" / "weights.safetensors"
    newest.write_bytes(newest.read_bytes()[:-4] + b"\0\0\0\0")
    migrate(str(run.path))
    report = capsys.readouterr().out
    assert "weights of step 2" in report and "snapshot of step 4" in report

    run = old("signs")
    run.append("digests", {"step": 2, "digest": "0" * 16})
    with pytest.raises(RunError, match=r"step 2\b.*snapshot"):
        migrate(str(run.path))
    assert not run.path.with_name("signs-migrated").exists()

    run.forget("digests", 0)
    ledger = run.ledger / "commits.bin"
    ledger.write_bytes(ledger.read_bytes()[:-10])
    new = migrate(str(run.path))
    assert re.search(r"damaged.* step 3", capsys.readouterr().out)
    assert (stored_status(new).state, stored_status(new).progress.step, new.last("steps")["step"]) == ("stopped", 3, 2)


@pytest.mark.slow
def test_another_base_model_is_refused(old, tmp_path):
    other = shutil.copytree(MODEL, tmp_path / "other")
    weights = load_file(MODEL / "model.safetensors")
    weights["transformer.ln_f.bias"] += 1
    save_file(weights, other / "model.safetensors", {"format": "pt"})
    with pytest.raises(ModelError, match="model"):
        migrate(str(old("default").path), overrides=[f"model={other}"])


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "overrides", "end"), [("signs-lora-bfloat16", ["max_steps=5"], 5), ("default", [], 1)]
)
def test_a_migrated_run_resumes(old, name, overrides, end, shared_ray, capsys):
    new = migrate(str(old(name).path))
    command = [*ZORAY, "resume", new.path, *overrides]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    verify(str(new.path), "runs")
    assert new.last("digests")["step"] == end and new.last("digests")["digest"] in capsys.readouterr().out


def test_other_commands_advise_the_migration(old):
    run = old("signs")
    with pytest.raises(RunError, match="zoray migrate"):
        verify(str(run.path), "runs")
    assert "zoray migrate" in stored_status(run).text


def test_old_settings_are_translated_or_named():
    document = read_document(STORED / "default" / "config.yaml")
    document.data |= {
        "microbatches": 3,
        "trainable": {"sparse": {"sparsity": 0.75, "parameters": "full"}},
        "replicas": {"min": 1, "max": 64},
        "memory": {"kind": "zero3", "shards": 2, "offload": "nvme", "nvme_path": "/fast"},
        "warmup_steps": 10,
    }
    document.data["optimizer"]["normalize"] = "loss_deviation"
    document.data["task"]["prompt_column"] = "the question"
    data, lost = translate(document, None)
    config = RunConfig.model_validate(data)
    assert (config.method, config.trainable, config.task.prompt) == ("fzoo", "full", "{the_question}")
    assert (config.per_direction_batch_size, config.replicas, config.memory.offload) == (6, 64, "cpu")
    named = {"direction.kind:", "warmup_steps:", "trainable.sparse", "task.prompt_column", "memory.offload:"}
    assert {text.split()[0] for text in lost} == {*named, "microbatches:"}
    document.data["trainable"] = {"prefix": {"num_virtual_tokens": 5}}
    with pytest.raises(RunError, match=r"(?s)prefix.*d59b0b2"):
        translate(document, None)
