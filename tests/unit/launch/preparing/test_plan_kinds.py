"""`zoray plan` compares the kinds of `memory` that fit, by memory, bytes and time."""

import json

import pytest
from typer.testing import CliRunner

from launch.cli import app
from launch.preparing.kinds import compare_kinds
from launch.preparing.plan import Machine
from tests.support.run_builder import write_config
from zoray.schema import RunConfig
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.memory_plan import needs
from zoray.step.loading.shapes import ModelShapes
from zoray.step.loading.step_cost import LINKS

GIB = 1 << 30
BLOCK = {"attention": (10240, 4096), "gate": (14336, 4096), "up": (14336, 4096), "down": (4096, 14336)}
OUTER = {"embed.weight": (128256, 4096), "head.weight": (128256, 4096)}
BLOCKS = {f"layers.{number}.{name}.weight": shape for number in range(32) for name, shape in BLOCK.items()}
LLAMA_8B = ModelShapes(OUTER | BLOCKS, vocabulary=128256, hidden=4096, can_be_cut=True)
BLOCK_BYTES = 2 * 32 * 53248 * 4096


def config(**keys):
    """Four passes of 2,048 tokens."""
    sizes = {"method": "mezo", "directions": 4, "directions_per_pass": 1, "per_direction_batch_size": 4}
    task = {"kind": "causal_lm", "train": "t", "max_length": 256}
    usual = {"model": "m", "max_steps": 9, "learning_rate": 1, "trainable": "lora", "task": task, "replicas": 1}
    return RunConfig.model_validate(usual | sizes | {"gpus_per_replica": 1, "dtype": "bfloat16"} | keys)


def costs(run, gpu_gib, shapes=LLAMA_8B):
    fits = Machine(256 * GIB, 1, gpu_gib * GIB).processes
    return {cost.memory["kind"]: cost for cost in compare_kinds(run, shapes, fits)}


def test_an_8b_model_on_two_small_gpus():
    streamed, zero3, pipeline = costs(config(), 15).values()
    assert [cost.replicas for cost in (streamed, zero3, pipeline)] == [2, 1, 1]
    assert (streamed.step_bytes, zero3.step_bytes) == (2 * BLOCK_BYTES, BLOCK_BYTES)
    assert pipeline.step_bytes == 8192 * 4096 * 2
    assert list(zero3.step_seconds.values()) == pytest.approx([1.0, 1.0, 5.6], rel=0.05)
    assert list(streamed.step_seconds.values()) == pytest.approx([1.2] * 3, rel=0.05)
    assert list(pipeline.step_seconds.values()) == pytest.approx([1.3] * 3, rel=0.05)
    assert streamed.host_bytes > BLOCK_BYTES > pipeline.host_bytes


def test_a_pipeline_counts_its_buffers_and_copies_and_gains_nothing_from_nvlink():
    run = config(memory={"kind": "pipeline", "shards": 2})
    message = 2048 * 4096 * 2
    assert 4 * message <= needs(run, LLAMA_8B).host["buffers for activations"] <= 8 * message
    kind = memory_kind(run)
    still, moving = (kind.step_seconds(LLAMA_8B, moved) for moved in (0, 4 * message))
    assert moving["NVLink"] == moving["PCIe"] > still["PCIe"] + 4 * message / LINKS["PCIe"]


def test_only_what_fits_and_is_accepted_is_listed():
    assert not costs(config(), 80)
    sharded = config(memory={"kind": "zero3", "shards": 4})
    assert list(costs(sharded, 80)) == ["resident", "streamed", "zero3", "pipeline"]
    assert list(costs(config(trainable="full"), 15)) == ["streamed", "zero3"]
    assert "pipeline" not in costs(config(), 15, ModelShapes(LLAMA_8B.shapes, 128256, 4096))


def test_generation_moves_the_weights_for_each_token():
    task = {"kind": "reward", "prompts": "p", "reward": "zoray.rewards:exact", "max_length": 64, "max_new_tokens": 32}
    by_kind = costs(config(task=task), 15)
    assert by_kind["zero3"].step_bytes > 32 * BLOCK_BYTES > 1000 * by_kind["pipeline"].step_bytes


def test_a_shard_of_a_pipeline_holds_its_blocks_and_all_that_is_outside_of_them():
    vision = {f"vision.blocks.{number}.weight": (1024, 1024) for number in range(4)}
    shapes = ModelShapes(vision | OUTER | BLOCKS, 128256, 4096)
    weights = needs(config(memory={"kind": "pipeline", "shards": 2}), shapes).device["weights"]
    assert weights == BLOCK_BYTES * 17 // 32 + 2 * (2 * 128256 * 4096 + 4 * 1024 * 1024)


def test_the_command_prints_a_row_for_each_kind(tmp_path):
    file = str(write_config(tmp_path, trainable="lora", memory={"kind": "pipeline", "shards": 2}))
    text = CliRunner().invoke(app, ["plan", file]).output
    facts = json.loads(CliRunner().invoke(app, ["plan", file, "--json"]).stdout)
    assert "of activations inside" in text and "gathers" not in text and "TFLOP" not in text
    on_gpus = CliRunner().invoke(app, ["plan", file, "gpus_per_replica=1", "--device-memory=16GiB"]).output
    assert ["unused" in line for line in on_gpus.splitlines() if line.startswith("{kind")] == [False] * 3 + [True]
    assert len(facts["kinds"]) == 4 and all(f"kind: {cost['memory']['kind']}" in text for cost in facts["kinds"])
    assert facts["step_bytes"]["inside_replicas"] == facts["kinds"][-1]["step_bytes"] > 0
