"""`zoray plan` says what a replica needs, and what would fit, before anything is loaded."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from launch.preparing.plan import Machine
from tests.support.configs import by_spsa
from tests.support.tensor_sizes import SHAPES
from zoray.errors import ResourceError
from zoray.schema import RunConfig
from zoray.schema.replica_keys import EngineKeys
from zoray.step.loading import memory_plan as planning
from zoray.step.loading.memory_plan import host_bytes, needs, shapes_of

GIB = 1 << 30
WEIGHTS = 4 * (32000 * 4096 + 96 * 11008 * 4096)


def config(model: str | Path = "m", **keys: Any) -> RunConfig:
    usual = {"model": str(model), "max_steps": 9, "task": {"kind": "causal_lm", "train": "t"}}
    return RunConfig(**usual | by_spsa(keys))


def test_where_the_weights_are() -> None:
    resident = needs(config(), SHAPES)
    assert resident.host["weights"] == WEIGHTS and not resident.device and not resident.disk
    assert needs(config(dtype="bfloat16"), SHAPES).host["weights"] == WEIGHTS // 2
    gpu = {"gpus_per_replica": 1, "dtype": "float32"}
    on_gpu = needs(config(**gpu), SHAPES)
    assert on_gpu.device["weights"] == WEIGHTS
    sharded = needs(config(memory={"kind": "zero3", "shards": 4}, **gpu), SHAPES)
    assert sharded.device["weights"] == WEIGHTS // 4
    streamed = needs(config(memory={"kind": "streamed"}, directions_per_pass=1, **gpu), SHAPES)
    assert streamed.host["weights"] == WEIGHTS and sum(streamed.device.values()) < WEIGHTS / 4
    on_disk = needs(config(memory={"kind": "streamed", "nvme_path": "/fast"}), SHAPES)
    assert on_disk.disk["weights"] == WEIGHTS and sum(on_disk.host.values()) < WEIGHTS / 4


def test_with_vllm_only_its_server_has_the_weights() -> None:
    task = {"kind": "reward", "prompts": "p", "reward": "zoray.rewards:exact", "engine": "vllm"}
    sizes = needs(config(task=task, trainable={"lora": {"r": 1}}), SHAPES).host
    assert sizes["weights, in vLLM's server"] == WEIGHTS and "weights" not in sizes


def test_the_host_has_room_for_cuda_and_vllm() -> None:
    def host(**keys: Any) -> float:
        small = {"embed.weight": (49152, 576), "layers.0.up.weight": (1536, 576)}
        return sum(needs(config(dtype="bfloat16", **keys), small).host.values()) / GIB

    on_gpu = host(gpus_per_replica=1)
    assert on_gpu > 3
    assert host(gpus_per_replica=1, max_steps=2000) == on_gpu
    task = {"kind": "reward", "prompts": "p", "reward": "zoray.rewards:exact", "engine": "vllm"}
    cpu, one, four = (host(task=task, trainable={"lora": {"r": 1}}, gpus_per_replica=gpus) for gpus in (0, 1, 4))
    assert cpu > 4.6 + 2 and one > on_gpu + 4.6 and four > one + 3 * 4.6


def test_a_pass_needs_memory_for_each_of_its_directions() -> None:
    sizes = [needs(config(method="mezo", learning_rate=1, directions_per_pass=size), SHAPES).host for size in (8, 16)]
    assert 2 * sizes[0]["activations"] == sizes[1]["activations"]


def test_the_description_of_a_model_is_enough(tiny_model: Any, tmp_path: Path) -> None:
    folder = tiny_model("llama", tmp_path)
    whole, bytes_needed = shapes_of(config(folder)), host_bytes(config(folder))
    (folder / "model.safetensors").unlink()
    assert shapes_of(config(folder)) == whole and host_bytes(config(folder)) == bytes_needed


@pytest.mark.slow
def test_the_command_offers_what_would_fit(tiny_model: Any, tmp_path: Path) -> None:
    task = {"kind": "causal_lm", "train": "t"}
    model = tiny_model("llama", tmp_path, max_position_embeddings=512)
    keys = {"model": str(model), "max_steps": 9, "task": task, "gpus_per_replica": 1}
    keys |= {"find_rate": True, "per_direction_batch_size": 512, "dtype": "float32"}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(keys))
    command = ["plan", str(tmp_path / "run.yaml"), "--host-memory", "8GiB", "--device-memory"]
    fits = CliRunner().invoke(app, [*command, "80GiB"])
    assert fits.exit_code == 0 and "holds 1 replica" in fits.output
    too_small = CliRunner().invoke(app, [*command, "550MiB", "--json"])
    assert isinstance(too_small.exception, ResourceError) and too_small.exception.exit_code == 7
    (change,) = (c for c in json.loads(too_small.stdout)["changes"] if c.startswith("per_direction_batch_size"))
    assert change in str(too_small.exception.advice)
    assert CliRunner().invoke(app, [*command, "550MiB", change]).exit_code == 0


def test_a_replica_that_fits_on_no_machine_spreads_over_several():
    sharded = config(memory={"kind": "zero3", "shards": 8}, gpus_per_replica=1, dtype="float32")
    machine, need = Machine(512 * GIB, 3, 16 * GIB), needs(sharded, SHAPES)
    assert (machine.holds(sharded, need), machine.needed(sharded, need)) == (0, 3)
    assert Machine(512 * GIB, 3, GIB).needed(sharded, need) is None


def test_nothing_is_offered_that_this_kind_of_run_cannot_have(tiny_model: Any, tmp_path: Path) -> None:
    task = {"kind": "classification", "prompt": "{text}", "label_words": {"a": "a", "b": "b"}, "train": "t"}
    task["max_length"] = 64
    keys = {"model": str(tiny_model("llama", tmp_path)), "task": task, "trainable": "subspace"}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(keys))
    done = CliRunner().invoke(app, ["plan", str(tmp_path / "run.yaml"), "--host-memory", "1MiB"])
    assert isinstance(done.exception, ResourceError) and "memory=" not in str(done.exception.advice)


@pytest.mark.release
def test_a_replica_takes_what_is_planned(tmp_path: Path) -> None:
    from transformers import OPTConfig, OPTForCausalLM

    from benchmarks.size import plan

    # OPT-125M's width. Weights and activations are still about half of the sum.
    OPTForCausalLM(OPTConfig(num_hidden_layers=2, vocab_size=24_000)).save_pretrained(tmp_path)
    case = "resident, float32"
    planned = host_bytes(plan.configuration(str(tmp_path), case)) / 2**20
    assert 0.8 < planned / plan.peak(str(tmp_path), case) < 1.2


POLICY = {
    "task": {"kind": "reward", "prompts": "p", "reward": "zoray.rewards:exact", "max_length": 128},
    "trainable": {"lora": {"r": 1}},
    "optimizer": "muon",
    "dtype": "bfloat16",
}


def beside_torch(gpus: float, *engine_args: str):
    task = {**POLICY["task"], "engine": "vllm", "engine_args": list(engine_args)}
    return config(**{**POLICY, "task": task}, gpus_per_replica=gpus)


def test_a_policy_gradient_on_cpus_has_vllms_processes_and_the_weights_twice() -> None:
    alone = needs(config(**POLICY), SHAPES).host
    beside = needs(beside_torch(0), SHAPES).host
    assert beside.pop("activations") < alone.pop("activations")  # torch has no KV cache then
    assert sum(beside.values()) == sum(alone.values()) + WEIGHTS // 2 + 9 * GIB


@pytest.mark.parametrize(
    ("gpus", "engine_args", "share"),
    [
        (1, [], 0.45),
        (0.5, [], 0.45),
        (1, ["--gpu-memory-utilization=0.8"], 0.8),
        (1, ["--gpu_memory_utilization", "0.2"], 0.2),
    ],
)
def test_the_planned_gpu_is_the_smallest_in_which_vllm_and_torch_fit_their_shares(gpus, engine_args, share) -> None:
    alone = needs(config(**POLICY, gpus_per_replica=gpus), SHAPES)
    both = needs(beside_torch(gpus, *engine_args), SHAPES)
    total = sum(both.device.values())
    spare = share * total - WEIGHTS // 2 - 2 * GIB, (1 - share) * total - sum(alone.device.values())
    assert min(spare) == pytest.approx(0, abs=2)
    assert sum(both.host.values()) == sum(alone.host.values()) + 7 * GIB


def test_a_gpu_that_cannot_hold_the_weights_twice_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planning, "shapes_of", lambda _: SHAPES)

    def check(run: RunConfig, gpu_bytes: float) -> None:
        monkeypatch.setattr("torch.cuda.mem_get_info", lambda: (gpu_bytes, gpu_bytes))
        planning.check_vllm_share(EngineKeys.of(run))

    weights = WEIGHTS // 2
    for run, factor in ((beside_torch(1), 2.2), (beside_torch(1, "--gpu-memory-utilization=0.9"), 9)):
        with pytest.raises(ResourceError, match="both hold the weights"):
            check(run, factor * weights)
        check(run, sum(needs(run, SHAPES).device.values()))
    check(beside_torch(1), 2.3 * weights)
    check(beside_torch(1, "--quantization", "fp8"), 2 * weights)
    check(config(**POLICY, gpus_per_replica=1), weights)


def test_long_completions_of_llama_8b_fit_a_card_of_24_gb(tmp_path: Path) -> None:
    from transformers import LlamaConfig

    sizes = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_key_value_heads": 8}
    LlamaConfig(vocab_size=128256, architectures=["LlamaForCausalLM"], **sizes).save_pretrained(tmp_path)
    task = {"kind": "reward", "train": "t", "reward": "zoray.rewards:exact", "max_new_tokens": 2048, "max_length": 2560}
    run = config(tmp_path, task=task, optimizer="adamw", gpus_per_replica=1)
    need = needs(run, shapes_of(run.model_keys)).device
    cache = 2 * (512 + 8 * 2048) * 32 * 2 * 1024 * 2
    assert need["weights"] > 16e9 and need["activations"] > cache and sum(need.values()) < 24e9
