"""Pipelines on a real Ray: a run changes to them and from them, loses a shard, and changes no result."""

import os
import signal

import pytest

from actors.protocol.messages import RemoveReplica
from tests.support.ray_recipes import ADAMW, policy_config, task
from tests.support.ray_runs import after, assert_same_result, until, until_active
from zoray.run_file.load import with_memory

PIPELINE = {"kind": "pipeline", "shards": 2}
CALIBRATED = {"trainable": {"calibrated": {"examples": 8}}, "method": None, "learning_rate": None, "replicas": 1}
CALIBRATED |= {"directions": 8, "directions_per_pass": 2, "max_steps": 12, "save_steps": 2}


@pytest.mark.slow
def test_a_pipeline_joins_loses_a_shard_and_is_replaced(inputs, launch):
    async def join(coordinator):
        coordinator.scale(2, "{kind: pipeline, shards: 2}")
        await until_active(coordinator, 2)

    def kill_a_shard(coordinator):
        os.kill(coordinator.fleet.handshake.replies["r1"].pids[1], signal.SIGKILL)

    async def leave(coordinator):
        await until(lambda: "r2" in coordinator.fleet.handshake.replies)
        await until_active(coordinator, 2)
        coordinator.events.put_nowait(RemoveReplica("r0"))

    ran = launch(inputs.config(**CALIBRATED), at=after({3: join, 5: kill_a_shard, 8: leave}))
    resident = launch(inputs.config(**CALIBRATED))
    assert_same_result(ran, resident)
    assert list(ran.folder.rows("evaluations")) == list(resident.folder.rows("evaluations"))
    assert ran.snapshots_loaded and ran.coordinator.state.counters.diverged == 0
    progress = ran.coordinator.journal.progress
    assert progress.activations and not progress.gathered and 0 < progress.transfer_share < 1
    assert resident.coordinator.journal.progress.transfer_share is None


@pytest.mark.release
@pytest.mark.parametrize("keys", [CALIBRATED, ADAMW | {"replicas": 1, "save_steps": 2}], ids=["spsa", "adamw"])
def test_a_run_resumes_from_the_snapshot_of_another_kind(keys, inputs, launch):
    config = inputs.config(**keys)
    folder = None
    for number, memory in enumerate(["{kind: pipeline, shards: 2}", "{kind: zero3, shards: 2}"] * 2, 1):
        stop = {3 * number: lambda coordinator: coordinator.stop()} if number < 4 else {}
        ran = launch(with_memory(config, memory), folder, at=after(stop))
        folder = ran.folder
    assert_same_result(ran, launch(inputs.config(**keys)))
    assert len(set(ran.snapshots_loaded)) == 3 and "is not used" not in ran.log


@pytest.mark.release
def test_each_completion_is_rewarded_once(inputs, launch):
    rewarded = task(inputs, "counted") | {"samples": 2}
    runs = []
    counts = []
    for memory in ({}, PIPELINE):
        (inputs.folder / "judge").write_text("")
        runs.append(launch(policy_config(inputs, task=rewarded, memory=memory, max_steps=3)))
        counts.append(len((inputs.folder / "judge").read_text()))
    (inputs.folder / "judge").unlink()
    assert_same_result(*runs)
    assert counts[0] == counts[1] > 0
