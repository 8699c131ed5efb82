"""The memory plan counts the CUDA graphs of the passes that are replayed."""

import json

import pytest

from tests.support.paths import ROOT
from zoray.run_file.load import load
from zoray.step.loading.memory_plan import needs
from zoray.step.loading.shapes import ModelShapes

GIB = 1 << 30
BLOCKS = {f"layers.{number}.mlp.weight": (53248, 4096) for number in range(32)}
LLAMA_8B = ModelShapes({"embed.weight": (128256, 4096), **BLOCKS}, vocabulary=128256, hidden=4096)
ADAMW = {"optimizer": "adamw", "learning_rate": 1e-4}


@pytest.fixture
def run(tmp_path):
    def make(**keys):
        row = json.dumps({"prompt": "the film " * 3, "completion": " is good"})
        (tmp_path / "rows.jsonl").write_text(f"{row}\n" * 64)
        task = {"kind": "causal_lm", "chat": False, "train": "rows.jsonl", "max_length": 36}
        usual = {"model": str(ROOT / "tests/model"), "gpus_per_replica": 1, "replicas": 1, "max_steps": 9, "task": task}
        usual["dtype"] = "float32"  # in which no pass is replayed
        (tmp_path / "run.yaml").write_text(json.dumps(usual | keys))
        return load(tmp_path / "run.yaml")

    return make


@pytest.mark.slow
@pytest.mark.parametrize("keys", [ADAMW, {"trainable": "calibrated"}], ids=["adamw", "calibrated"])
def test_the_plan_counts_the_graphs_of_replayed_passes(keys, run):
    replayed = run(dtype="auto", **keys)
    sharded = run(dtype="auto", memory={"kind": "zero3", "shards": 2}, **keys)
    for config in (replayed, sharded):
        assert 0 < needs(config, LLAMA_8B).device["CUDA graphs"] < 2 * GIB
    pipeline = run(dtype="auto", memory={"kind": "pipeline", "shards": 2}, **keys)
    assert ("CUDA graphs" not in needs(pipeline, LLAMA_8B).device) == (keys is ADAMW)
    assert "CUDA graphs" not in needs(run(**keys), LLAMA_8B).device
