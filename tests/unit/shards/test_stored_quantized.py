"""A checkpoint that comes quantized gives the same run in every weight store, and a store that would not is refused."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from actors.coordinator.settings import protocol_settings
from actors.replica.actor import ReplicaActor
from tests.support.commands import PYTHON
from tests.support.four_bits import model_keys
from tests.support.local_run import LocalRun
from tests.support.paths import ROOT
from tests.support.programs.stored_quantized import train
from tests.support.run_builder import write_config
from zoray.errors import ModelError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema.replica_keys import LoadCheckKeys
from zoray.shards.blocks import listed_modules
from zoray.shards.process_group import Rendezvous
from zoray.shards.streamed import Streamed
from zoray.step.loading.check import Reference
from zoray.step.loading.load import load_placed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BLOCKS = 4
STREAMED = {"kind": "streamed"}
SHARDED = {"kind": "zero3", "shards": 2}
RUNS: dict[str, dict[str, Any]] = {
    "nf4": {"form": "double"},
    "int8": {"form": "int8", "dtype": "bfloat16"},
    "w4a16": {"form": "groups"},
    "fp8 dynamic": {"form": "fp8 dynamic", "kind": "classification"},
    "fp8": {"form": "fp8 partial"},
    "fp8 experts": {"form": "fp8", "family": "mixtral", "dtype": "bfloat16"},
    "awq": {"form": "awq", "dtype": "bfloat16"},
    "gptq experts": {"form": "gptq", "family": "mixtral"},
    "actorder": {"form": "actorder", "kind": "classification"},
    "frozen w8a8": {"form": "frozen w8a8"},
    "old names": {"form": "old names"},
}


def write(folder: Path, form: str, family: str = "llama", **keys: Any) -> Path:
    model = model_keys(form, folder, family, num_hidden_layers=BLOCKS, intermediate_size=320)
    keys.setdefault("trainable", {"lora": {"r": 2, "target_modules": ["q_proj", "v_proj"]}})
    return write_config(folder, **model, optimizer="adamw", batch_size=2, max_steps=2, **keys)


@pytest.fixture(scope="module")
def resident(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return {name: train(load(write(tmp_path_factory.mktemp("resident"), **keys))) for name, keys in RUNS.items()}


@pytest.fixture(scope="module")
def sharded(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Any]]:
    """What each run gave in each of two shards."""
    pytest.importorskip("deepspeed", reason="DeepSpeed is not installed (the extra zero3)")
    runs = RUNS | {"faulty": {"form": "groups", "run_name": "faulty"}, "modelopt": {"form": "modelopt"}}
    runs["cut"] = {"form": "plain", "layers": BLOCKS - 1}
    files = {name: write(tmp_path_factory.mktemp("sharded"), memory=SHARDED, **keys) for name, keys in runs.items()}
    rendezvous = Rendezvous("127.0.0.1")
    command = [*PYTHON, "-m", "tests.support.programs.stored_quantized"]
    root = ROOT
    shards = [subprocess.Popen([*command, rank, rendezvous.address, *files.values()], cwd=root) for rank in "01"]
    try:
        assert [shard.wait(timeout=500) for shard in shards] == [0, 0]
    finally:
        for shard in shards:
            shard.kill()
            shard.wait()
    return {name: [torch.load(file.with_suffix(f".{rank}")) for rank in "01"] for name, file in files.items()}


@pytest.mark.every(3)
@pytest.mark.parametrize("name", RUNS)
def test_streamed_weights_give_the_resident_bits(resident: dict[str, Any], tmp_path: Path, name: str) -> None:
    memory = STREAMED | ({"nvme_path": str(tmp_path / "disk")} if name in ("int8", "w4a16", "awq") else {})
    assert train(load(write(tmp_path, memory=memory, **RUNS[name])))["bits"] == resident[name]["bits"]


@pytest.mark.release
@pytest.mark.parametrize("name", RUNS)
def test_shards_give_the_resident_bits_and_never_hold_the_model(
    resident: dict[str, Any], sharded: dict[str, list[Any]], name: str
) -> None:
    for shard in sharded[name]:
        assert shard.get("bits") == resident[name]["bits"], shard
        if name == "old names":  # the layers that bitsandbytes skips are whole until the model has loaded
            continue
        assert shard["peak"] < 0.8 * resident[name]["whole"]  # half, a matrix, the embeddings and the head
        assert not shard["whole matrices"]


@pytest.mark.release
def test_each_shard_refuses_unscaled_weights_and_names_unused_ones(sharded: dict[str, list[Any]]) -> None:
    assert all("misread" in shard["error"] for shard in sharded["modelopt"])
    assert all(f"layers.{BLOCKS - 1}" in shard["log"] for shard in sharded["cut"])


def test_a_pattern_trains_no_scales_of_streamed_layers(tmp_path: Path) -> None:
    files = [
        write(tmp_path / kind, "nf4", trainable="layers", memory={"kind": kind}) for kind in ("resident", "streamed")
    ]
    assert train(load(files[0]))["bits"] == train(load(files[1]))["bits"]


def test_spsa_on_compressed_tensors_has_the_self_check_that_released_ledgers_record(tmp_path: Path) -> None:
    run = LocalRun(load(write_config(tmp_path, trainable="lora", **model_keys("groups", tmp_path))))
    run.worker.prepare()
    assert run.replica.self_check.shifted and not run.replica.self_check.chunked


def test_checks_between_replicas_allow_for_the_rounding_of_stored_layers(tmp_path: Path) -> None:
    config = load(write(tmp_path, "int8", threads_per_replica=torch.get_num_threads()))
    actor = ReplicaActor()
    actor.load("r0", config, str(tmp_path / "snapshots"))
    reply = actor.handshake(b"")
    assert protocol_settings(config, 0, reply.header, is_quantized=reply.is_quantized).tolerance.bits == 16


@pytest.mark.release
def test_all_shards_stop_if_the_store_of_one_spoils_its_backward_pass(sharded: dict[str, list[Any]]) -> None:
    sound, faulty = sharded["faulty"]
    assert "backward pass" in sound["error"] and "lora_B" in faulty["error"]


def test_a_layer_that_keeps_its_streamed_weight_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.model.weights.checkpoint.replace_forwards", lambda *_: None)  # the library's own stay
    with pytest.raises(ModelError, match=r"backward pass.*layers\.0\."):
        train(load(write(tmp_path, "double", memory=STREAMED)))


def test_a_store_that_brings_other_weights_for_the_backward_pass_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = Streamed.held

    @contextmanager
    def faulty(store: Streamed, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        with held(store, parameters):
            if torch._C._current_graph_task_id() >= 0:  # within a backward pass
                parameters[0].data = parameters[0].data.flip(0)
            yield

    monkeypatch.setattr(Streamed, "held", faulty)
    with pytest.raises(ModelError, match=r"backward pass.*q_proj\.base_layer"):
        train(load(write(tmp_path, "groups", memory=STREAMED)))


def test_the_reference_of_a_streamed_model_has_one_block_at_a_time_on_the_device(tmp_path: Path) -> None:
    config = load(write(tmp_path, "double", memory=STREAMED))
    model, _ = load_placed(config)
    blocks = list(listed_modules(model))
    addresses = {parameter: parameter.data_ptr() for parameter in model.parameters()}
    rest = addresses.keys() - {parameter for block in blocks for parameter in block.parameters()}
    seen = []

    def moved() -> set[nn.Parameter]:
        return {parameter for parameter, address in addresses.items() if parameter.data_ptr() != address}

    for block in blocks:
        block.mlp.register_forward_pre_hook(lambda *_: seen.append(moved()))
    # torch copies to this device as it does to a GPU.
    Reference(LoadCheckKeys.of(config), load_tokenizer(config), "cpu:0").record(model)
    assert seen == [rest | set(block.parameters()) for block in blocks]
    assert not moved()
