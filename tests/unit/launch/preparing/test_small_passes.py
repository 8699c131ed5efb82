"""`zoray plan` says if GPUs would wait for their host, and names keys that the run accepts and that fit."""

import json

import pytest

from launch.preparing.plan import Machine
from launch.preparing.small_passes import host_notes
from tests.support.paths import ROOT
from zoray.run_file.load import load, with_overrides
from zoray.step.loading.memory_plan import needs
from zoray.step.loading.shapes import ModelShapes

GIB = 1 << 30
BLOCKS = {f"layers.{number}.mlp.weight": (53248, 4096) for number in range(32)}
LLAMA_8B = ModelShapes({"embed.weight": (128256, 4096), **BLOCKS}, vocabulary=128256, hidden=4096)
ADAMW = {"optimizer": "adamw", "learning_rate": 1e-4}
REWARD = {"kind": "reward", "prompt": "{prompt}", "reward": "zoray.rewards:exact", "max_new_tokens": 8, "chat": False}


@pytest.fixture
def run(tmp_path):
    def make(words=3, task=None, **keys):
        row = json.dumps({"prompt": "the film " * words, "completion": " is good"})
        (tmp_path / "rows.jsonl").write_text(f"{row}\n" * 64)
        task = task or {"kind": "causal_lm", "chat": False}
        task |= {"prompts" if task["kind"] == "reward" else "train": "rows.jsonl", "max_length": 12 * words}
        usual = {"model": str(ROOT / "tests/model"), "gpus_per_replica": 1, "replicas": 1, "max_steps": 9, "task": task}
        usual["dtype"] = "float32"  # in which no pass is replayed
        (tmp_path / "run.yaml").write_text(json.dumps(usual | keys))
        return load(tmp_path / "run.yaml")

    return make


def notes(config, gpu_bytes=80 * GIB):
    return list(host_notes(config, LLAMA_8B, Machine(256 * GIB, 1, gpu_bytes).processes))


def advised(config, note):
    return with_overrides(config, note.partition("\n")[2].split())


@pytest.mark.parametrize("keys", [ADAMW, {"trainable": "calibrated"}, {}], ids=["adamw", "calibrated", "all weights"])
def test_short_rows_get_keys_for_as_many_passes_of_more_examples(keys, run):
    config = run(**keys)
    (note,) = notes(config)
    larger = advised(config, note)
    assert len(larger.passes) == len(config.passes) and larger.plan.rows >= 4 * config.plan.rows
    assert larger.method == config.method


def test_the_keys_fit_into_the_gpu(run):
    config = run(**ADAMW)
    doubled = with_overrides(config, ["batch_size=32", "per_pass_batch_size=16"])
    (note,) = notes(config, sum(needs(doubled, LLAMA_8B).device.values()))
    assert advised(config, note).per_pass_batch_size == 16
    (note,) = notes(config, sum(needs(config, LLAMA_8B).device.values()))
    assert "batch_size" not in note


@pytest.mark.parametrize("keys", [ADAMW, {"trainable": "calibrated"}], ids=["adamw", "calibrated"])
def test_replayed_passes_get_no_note_and_the_plan_counts_their_graphs(keys, run):
    replayed = run(dtype="auto", **keys)
    sharded = run(dtype="auto", memory={"kind": "zero3", "shards": 2}, **keys)
    for config in (replayed, sharded):
        assert not notes(config) and 0 < needs(config, LLAMA_8B).device["CUDA graphs"] < 2 * GIB
    pipeline = run(dtype="auto", memory={"kind": "pipeline", "shards": 2}, **keys)
    assert bool(notes(pipeline)) == ("CUDA graphs" not in needs(pipeline, LLAMA_8B).device) == (keys is ADAMW)


def test_long_rows_and_cpus_get_no_note(run):
    assert not notes(run(words=150, **ADAMW)) and not notes(run(gpus_per_replica=0, **ADAMW))


def test_the_built_in_sampler_on_gpus_names_vllm_if_the_run_can_have_it(run):
    config = run(task=dict(REWARD), dtype="auto", **ADAMW)
    (note,) = notes(config)
    assert "task.engine=vllm" in note and not notes(with_overrides(config, ["task.engine=vllm"]))
    assert not notes(run(task=dict(REWARD), memory={"kind": "zero3", "shards": 2}, **ADAMW))
