"""Sharded and streamed replicas on a real Ray: they join others, die as one, and change no result."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

import psutil
import pytest

from actors.protocol.messages import RemoveReplica
from benchmarks.support.liar import negate_slopes
from tests.support.ray_recipes import LONG, task
from tests.support.ray_runs import Inputs, Launch, Ran, after, assert_same_result, until_active
from zoray.errors import ConfigError, ResourceError

pytestmark = pytest.mark.slow

ZERO3: dict[str, Any] = {"kind": "zero3", "shards": 2}


def test_a_sharded_replica_joins_dies_with_one_process_and_is_replaced(
    undisturbed: Ran, inputs: Inputs, launch: Launch
) -> None:
    pytest.importorskip("deepspeed", reason="DeepSpeed is not installed (the extra zero3)")
    seen: dict[str, Any] = {}

    async def join(coordinator: Any) -> None:
        coordinator.scale(2, "{kind: zero3, shards: 2, offload: cpu}")
        await until_active(coordinator, 2)
        seen["pids"] = coordinator.fleet.handshake.replies["r1"].pids

    def kill_one(coordinator: Any) -> None:
        assert [member.width for member in coordinator.state.members.values()] == [1, 2]
        os.kill(seen["pids"][1], signal.SIGKILL)

    async def leave(coordinator: Any) -> None:
        """The resident replica leaves, and what replaces it is sharded too."""
        await until_active(coordinator, 2)
        coordinator.events.put_nowait(RemoveReplica("r0"))

    ran = launch(inputs.config(replicas=1, **LONG), at=after({5: join, 10: kill_one, 14: leave}))
    assert_same_result(ran, undisturbed)
    assert len(set(seen["pids"])) == 2
    for pid in seen["pids"]:
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(pid).wait(30)
    assert ran.coordinator.state.counters.lost == 1 and ran.coordinator.state.counters.diverged == 0


@pytest.mark.release
@pytest.mark.parametrize(
    "stores",
    [
        [ZERO3, {"kind": "streamed"}],
        pytest.param([{"kind": "zero3"}, {"kind": "zero3", "shards": 4}], marks=pytest.mark.release),
    ],
)
def test_all_stores_write_one_ledger_at_a_real_models_widths(inputs, launch, tiny_model, tmp_path, stores):
    """At SmolLM2-135M's widths, the rounding of a product depends on its number of rows."""
    widths = {"hidden_size": 576, "intermediate_size": 1536, "num_attention_heads": 9, "num_key_value_heads": 3}
    keys = {"model": str(tiny_model("llama", tmp_path, num_hidden_layers=3, **widths)), "max_steps": 2, "replicas": 1}
    keys |= {"trainable": {"calibrated": {"examples": 12}}, "method": None, "learning_rate": None}
    keys |= {"directions": 40, "directions_per_pass": 8, "per_direction_batch_size": 1}
    resident = launch(inputs.config(**keys))
    for memory in stores:
        ran = launch(inputs.config(**keys, memory=memory))
        assert_same_result(ran, resident)
        assert list(ran.folder.rows("evaluations")) == list(resident.folder.rows("evaluations"))


@pytest.mark.release
def test_a_linear_probe_writes_one_ledger_in_all_stores(inputs, launch):
    data = {key: inputs.base["task"][key] for key in ("train", "eval", "score_trained_rows", "max_length")}
    words = {"kind": "classification", "prompt": "{text}", "label_words": {"0": "bad", "1": "good"}}
    keys = {
        "task": data | words,
        "trainable": "head",
        "method": None,
        "per_direction_batch_size": 16,
        "max_steps": 3,
        "replicas": 1,
    }
    resident = launch(inputs.config(**keys))
    for memory in (ZERO3, {"kind": "streamed"}):
        ran = launch(inputs.config(**keys, memory=memory))
        assert_same_result(ran, resident)
        assert list(ran.folder.rows("evaluations")) == list(resident.folder.rows("evaluations"))


@pytest.mark.release
def test_a_sharded_replica_generates_what_a_resident_one_does(inputs, launch):
    """Completions end at different tokens in the two processes."""
    rewarded = {**task(inputs, "variety"), "temperature": 1.0, "max_new_tokens": 20}
    keys = {
        "task": {**rewarded, "eval": rewarded["prompts"], "score_trained_rows": True},
        "trainable": {"lora": {"r": 2}},
        "method": "evolution",
        "epsilon": 0.1,
    }
    keys |= {"max_steps": 3, "directions_per_pass": 1, "per_direction_batch_size": 1, "replicas": 1}
    resident, sharded = (launch(inputs.config(**keys, memory=memory)) for memory in ({}, ZERO3))
    assert_same_result(sharded, resident)
    assert list(sharded.folder.rows("evaluations")) == list(resident.folder.rows("evaluations"))


@pytest.mark.release
def test_a_streamed_replica_joins_a_resident_one(
    undisturbed: Ran, inputs: Inputs, launch: Launch, tmp_path: Path
) -> None:
    """Its weights are in a file. It is alone at the end, and the file has no name that could be left behind."""

    async def join(coordinator: Any) -> None:
        with pytest.raises(ConfigError):
            coordinator.scale(1, "{kind: paged}")
        coordinator.scale(2, f"{{kind: streamed, nvme_path: {tmp_path}}}")
        await until_active(coordinator, 2)

    def leave(coordinator: Any) -> None:
        coordinator.events.put_nowait(RemoveReplica("r0"))

    ran = launch(inputs.config(replicas=1, **LONG), at=after({5: join, 16: leave}))
    assert_same_result(ran, undisturbed)
    assert ran.coordinator.state.counters.diverged == 0
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def starve(replica: Any) -> None:
    """Let a process get no more memory from now on."""
    import resource

    limit = psutil.Process().memory_info().vms
    resource.setrlimit(resource.RLIMIT_AS, (limit, resource.RLIM_INFINITY))


@pytest.mark.release
def test_a_forward_without_memory_is_split_and_the_run_goes_on(inputs: Inputs, launch: Launch, pool: Any) -> None:
    """Activations are tens of megabytes, for which the allocator has to ask the kernel."""

    async def act(coordinator: Any) -> None:
        (actor,) = coordinator.fleet.links["r0"].actors
        await actor.__ray_call__.remote(starve)

    wide = {"per_direction_batch_size": 2048, "directions": 2, "max_steps": 4}
    ran = launch(inputs.config(replicas=1, **wide), at=after({2: act}))
    pool.close()  # no other test can use this process
    assert (ran.finish.reason, ran.finish.step) == ("done", 4)
    assert ran.logged("memory.max_tokens")


def test_a_replica_without_room_is_refused_with_the_numbers(inputs: Inputs, launch: Launch) -> None:
    with pytest.raises(ResourceError, match="64 GPU") as caught:
        launch(inputs.config(replicas=1, gpus_per_replica=1, memory={"kind": "zero3", "shards": 64}))
    assert "memory.shards" in str(caught.value.where)


@pytest.mark.release
def test_shards_keep_their_base_model_in_a_rewind(undisturbed, inputs, launch):
    async def join(coordinator):
        await until_active(coordinator, 2)
        coordinator.scale(3, "{kind: zero3, shards: 2}")
        await until_active(coordinator, 3)

    async def lie(coordinator):
        (actor,) = coordinator.fleet.links["r1"].actors
        await actor.__ray_call__.remote(negate_slopes)

    config = inputs.config(replicas=2, check_share=1e-6, **LONG)
    ran = launch(config, at=after({1: join, 8: lie}))
    assert_same_result(ran, undisturbed)
    assert ran.logged("r2", "keeps its base model")
