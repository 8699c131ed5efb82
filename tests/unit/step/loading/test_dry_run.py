"""`plan`, `render`, `train` and `join` know a model of real size from its config.json: its memory, and its refusals."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from math import prod
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from launch.runtime import cluster
from launch.runtime.preflight import check_inputs, check_machine
from launch.runtime.traffic import LEAST_STORE, Traffic
from launch.runtime.volume import SUPPLIED_VOLUME, Storage
from tests.support.configs import inheriting
from tests.support.paths import ROOT
from zoray.errors import ConfigError, ModelError, ResourceError
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.traits import Trait
from zoray.step.loading.dry_run import dry_run
from zoray.step.loading.load import load_model
from zoray.step.loading.memory_plan import commit_bytes, needs, shapes_of

pytestmark = pytest.mark.slow

GIB = 1 << 30
Write = Callable[..., str]

# Llama-8B with two of its layers, each of which has 81,920 trained weights for each unit of rank.
LLAMA = {"model_type": "llama", "intermediate_size": 14336, "num_hidden_layers": 2, "num_key_value_heads": 8}
GPT_OSS_20B = {"model_type": "gpt_oss", "num_hidden_layers": 24, "num_local_experts": 32}
GPT_OSS_20B["quantization_config"] = {"quant_method": "mxfp4"}
RANK = {"optimizer": "adamw", "trainable": {"lora": {"r": 256}}}
"""The keys for the commits of the whole Llama-8B at r = 16, which have 10.8 MB."""


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """`write(settings, key=value, ...)` makes a run file for a model without weights, and returns its path."""

    def make(settings: dict[str, Any], max_length: int = 128, **keys: Any) -> str:
        (tmp_path / "model").mkdir(exist_ok=True)
        (tmp_path / "model" / "config.json").write_text(json.dumps(settings))
        (tmp_path / "train.jsonl").write_text('{"text": "a"}\n')
        task = {"kind": "causal_lm", "train": "train.jsonl", "max_length": max_length}
        keys = {"model": "model", "task": task, "max_steps": 6, "learning_rate": 1e-4, "dtype": "bfloat16", **keys}
        (tmp_path / "run.yaml").write_text(yaml.safe_dump(keys))
        return str(tmp_path / "run.yaml")

    return make


def zoray(*words: str) -> Any:
    return CliRunner().invoke(app, words, catch_exceptions=False)


HYBRID = LLAMA | {"model_type": "lfm2", "num_hidden_layers": 2, "layer_types": ["conv", "full_attention"]}


@pytest.mark.parametrize("keys", [{"layers": 2}, {"layers": 1, **inheriting(Trait.ANY_LAYERS)}])
def test_a_hybrid_model_may_be_cut_after_its_attention_and_anywhere_in_a_stored_run(write: Write, keys: Any) -> None:
    assert dry_run(RunConfig.model_validate(load(write(HYBRID, layers=2)).model_dump() | keys)).trained


def packed(**scheme: Any) -> dict[str, Any]:
    return {**LLAMA, "quantization_config": scheme}


@pytest.mark.parametrize(
    ("settings", "keys", "where"),
    [
        (LLAMA, {"optimizer": "adamw", "trainable": {"lora": {"r": 2048}}, "slope_bits": 8}, "trainable"),
        (LLAMA, {"optimizer": "adamw", "trainable": {"lora": {"target_modules": ["c_attn"]}}}, "target_modules"),
        (LLAMA, {"trainable": "c_attn"}, "trainable"),
        (LLAMA, {"max_length": 4096}, "task.max_length"),
        (LLAMA, {"optimizer": "muon", "bytes_per_step": 300}, "bytes_per_step"),
        (LLAMA, {"optimizer": "adamw", "backprop_blocks": 2}, "backprop_blocks"),
        ({"model_type": "bert"}, {}, "task.kind"),
        (HYBRID, {"layers": 1}, "layers"),
        (packed(quant_method="eetq"), {}, "model"),
        (packed(quant_method="fp8"), {"optimizer": "adamw", "quantization": {"bits": 4}}, "model"),
    ],
)
def test_what_a_replica_would_refuse_is_refused_without_weights(
    write: Write, settings: dict[str, Any], keys: dict[str, Any], where: str
) -> None:
    path = write(settings, **keys)
    for command in (lambda: zoray("plan", path), lambda: zoray("render", path), lambda: check_inputs(load(path))):
        with pytest.raises((ConfigError, ModelError)) as refusal:
            command()
        assert str(refusal.value.where).endswith(where)


@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        ("mixtral", {"optimizer": "adamw", "quantization": {"bits": 4}}),
        ("mixtral", {"optimizer": "adamw", "quantization": {"bits": 4}, **inheriting(Trait.PLAIN_EXPERTS)}),
        ("mixtral", {"optimizer": "adamw", "trainable": {"lora": {"target_modules": ["gate_up_proj"]}}}),
        ("gpt2", {"optimizer": "muon"}),
    ],
)
def test_the_loaded_model_has_the_planned_weights(
    tiny_model: Any, tmp_path: Path, kind: str, keys: dict[str, Any]
) -> None:
    sizes = {"hidden_size": 64, "intermediate_size": 128} if kind == "mixtral" else {}
    task = {"kind": "causal_lm", "train": "t", "max_length": 8}
    config = RunConfig(model=str(tiny_model(kind, tmp_path, **sizes)), task=task, max_steps=1, **keys)
    shapes = dry_run(config)
    parameters = dict(load_model(config).named_parameters())
    assert shapes.trained == sum(weight.numel() for weight in parameters.values() if weight.requires_grad)
    loaded = sum(weight.nbytes for name, weight in parameters.items() if "lora_" not in name)
    assert needs(config, shapes).host["weights"] == pytest.approx(loaded, rel=0.05)


def test_gpt_oss_takes_its_dequantized_size_and_attends_in_blocks(write: Write) -> None:
    def device(**keys: Any) -> dict[str, int]:
        config = load(write(GPT_OSS_20B, 8192, optimizer="adamw", per_pass_batch_size=1, gpus_per_replica=1, **keys))
        shapes = shapes_of(config.model_keys)
        assert sum(map(prod, shapes.values())) == pytest.approx(20.9e9, rel=0.01)
        return needs(config, shapes).device

    plain = device(dtype="auto")
    assert plain["weights"] > 41e9 and plain["activations"] < 8 * GIB
    assert 14e9 < device(quantization={"bits": 4})["weights"] < 15e9


@pytest.mark.parametrize(
    ("scheme", "bits"),
    [
        ({"quant_method": "gptq", "bits": 4, "group_size": 128}, 4.19),
        ({"quant_method": "awq", "bits": 4, "group_size": 32}, 4.75),
        ({"quant_method": "bitsandbytes", "load_in_4bit": True}, 4.5),
        ({"quant_method": "bitsandbytes", "load_in_8bit": True}, 8),
        ({"quant_method": "fp8"}, 16),
        ({"quant_method": "compressed-tensors"}, 16),
    ],
)
def test_a_packed_checkpoint_counts_as_it_is_loaded(write: Write, scheme: dict[str, Any], bits: float) -> None:
    config = load(write(packed(**scheme), optimizer="adamw"))
    in_blocks = needs(config, shapes_of(config.model_keys)).host["weights"] - 2 * 2 * 32000 * 4096
    assert 8 * in_blocks / (2 * 218_103_808) == pytest.approx(bits, abs=0.01)


def test_vllm_keeps_a_checkpoint_packed(write: Write) -> None:
    model = load(write(packed(quant_method="fp8"))).model
    task = {"kind": "reward", "prompts": "p", "reward": "zoray.rewards:exact", "engine": "vllm"}
    config = RunConfig(model=model, task=task, max_steps=1, trainable={"lora": {"r": 1}}, dtype="bfloat16")
    served = needs(config, dry_run(config)).host["weights, in vLLM's server"]
    assert served == pytest.approx(2 * 2 * 32000 * 4096 + 2 * 218_103_808, rel=0.01)


def test_a_pod_has_room_for_a_reducer_only_if_the_sum_is_split(write: Write) -> None:
    many = Traffic.of(load(write(LLAMA, **RANK, replicas=8, batch_size=32, per_pass_batch_size=1, delay=1)))
    assert many.reducer(1) > 32 * many.message and many.store_with_reducer(1) >= 12 * many.message
    few = Traffic.of(load(write(LLAMA, **RANK, replicas=2, batch_size=2, per_pass_batch_size=1)))
    assert few.reducer(1) == 0 and few.store_with_reducer(1) == few.store_for(1)


def test_all_object_stores_and_the_head_follow_the_bytes_of_a_step(write: Write, monkeypatch: Any) -> None:
    path = write(LLAMA, **RANK, slope_bits=8, replicas=4)
    message = commit_bytes(load(path))
    job = list(yaml.load_all(zoray("render", path).stdout, yaml.CSafeLoader))[-1]["spec"]["rayClusterSpec"]
    head = job["headGroupSpec"]
    store = int(head["rayStartParams"]["object-store-memory"])
    assert message > 40e6 and store >= 8 * message
    assert int(job["workerGroupSpecs"][0]["rayStartParams"]["object-store-memory"]) >= 3 * message
    limit = head["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
    assert int(limit.removesuffix("Mi")) << 20 > 2 * GIB + store + 16 * message

    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=64 * GIB))
    monkeypatch.setattr(cluster, "free_host_bytes", lambda: 64 * GIB)
    assert cluster.local_store_bytes(load(path)) >= store
    monkeypatch.setattr(cluster, "free_host_bytes", lambda: GIB)
    assert LEAST_STORE < cluster.local_store_bytes(load(path)) < GIB // 2
    assert cluster.local_store_bytes(load(write(LLAMA))) == LEAST_STORE


def test_a_run_that_would_fill_its_volume_is_told_to_compact(write: Write, monkeypatch: Any) -> None:
    claim = yaml.safe_load((ROOT / "k8s/base/cluster/storage.yaml").read_text())
    assert claim["spec"]["resources"]["requests"]["storage"] == f"{SUPPLIED_VOLUME >> 30}Gi"
    path = write(LLAMA, **RANK, max_steps=100_000)
    assert "compact=true" in zoray("render", path).stderr
    assert "GiB" not in zoray("render", path, "compact=true").stderr
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=100 * GIB))
    with pytest.raises(ResourceError, match="compact=true"):
        check_inputs(load(path))

    shapes = dry_run(load(path))
    every, few = (Storage.of(load(path, ["save_steps=100", *more]), shapes) for more in ([], ["save_total_limit=3"]))
    assert few.snapshots == 4 * 10 * shapes.trained and every.snapshots > 250 * few.snapshots and few.tokens


def test_remote_code_runs_only_where_it_is_asked_to_size_a_run(write: Write, tmp_path: Path) -> None:
    settings = {**LLAMA, "auto_map": {"AutoModelForCausalLM": "marks.Model"}}
    path = write(settings, **RANK, trust_remote_code=True, metrics_port=0)
    mark = tmp_path / "has-run"
    (tmp_path / "model" / "marks.py").write_text(f"open({str(mark)!r}, 'w').close()\nraise OSError('needs a GPU')\n")
    for check in (check_machine, check_inputs, cluster.local_store_bytes):
        check(load(path))
    assert "remote code" in zoray("render", path, "--memory=1Gi").stderr and not mark.exists()
    assert "needs a GPU" in zoray("render", path).stderr


def test_a_model_that_only_the_replicas_can_make_is_left_to_them(write: Write) -> None:
    path = write({**LLAMA, "attn_implementation": "flash_attention_2"}, gpus_per_replica=1)
    with pytest.raises(ModelError):
        dry_run(load(path))
    check_inputs(load(path))


ON_A_HEAD = """
import sys
from launch.runtime.preflight import check_inputs
from zoray.run_file.load import load
from zoray.errors import ZorayError

try:
    check_inputs(load(sys.argv[1]))
except ZorayError as error:
    print(error)
print("has torch:", "torch" in sys.modules)
"""


@pytest.mark.release
def test_a_head_makes_the_dry_run_and_does_not_keep_torch(write: Write) -> None:
    published = LLAMA | {"architectures": ["LlamaForCausalLM"]}  # without it, only transformers knows the model's kind
    path = write(published, optimizer="adamw", trainable={"lora": {"target_modules": ["no_such_layer"]}})
    environment = os.environ | {"RAY_ADDRESS": "auto"}
    said = subprocess.check_output([sys.executable, "-c", ON_A_HEAD, path], env=environment, text=True)
    assert "no_such_layer" in said and said.endswith("has torch: False\n")
