"""The processes of a replica, without Ray."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from types import SimpleNamespace

import pytest
from ray.exceptions import RayTaskError

from actors.cluster.failures import as_zoray_error
from actors.cluster.pool import ReplicaPool
from actors.cluster.processes import ReplicaProcesses
from actors.cluster.server import ReplicaServer
from actors.metrics.device_count import _room
from actors.transport.link import Stage
from tests.support.journal import CONFIG


def test_replicas_share_a_gpu_but_take_no_parts_of_two() -> None:
    assert [_room(2.0, need) for need in (2, 1, 0.5, 0.4, 0.3)] == [1, 2, 4, 4, 6]
    assert _room(1.6, 0.4) == 3 and _room(0.3, 0.4) == 0


def test_the_traceback_of_an_unexpected_error_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    raised = RayTaskError("load", "File model.py, line 7", KeyError("rotary"), proctitle="ray::load", pid=1, ip="a")
    assert "KeyError('rotary')" in as_zoray_error(raised.as_instanceof_cause(), "replica r0").what
    assert "File model.py, line 7" in caplog.text


def test_a_replica_that_is_ended_stops_joining_even_if_a_stage_has_just_ended() -> None:
    """Its processes may belong to another replica by then."""
    term = SimpleNamespace(job="job", supervised=False)

    async def run() -> None:
        replica = ReplicaProcesses("r0", ("node",), CONFIG, ReplicaPool(), term)
        call = asyncio.get_running_loop().create_future()
        replica.joining = asyncio.create_task(replica.reach(Stage.LOADING, call))
        await asyncio.sleep(0)
        call.set_result(None)
        replica.end(healthy=True)
        with pytest.raises(asyncio.CancelledError):
            await replica.joining

    asyncio.run(run())


def test_the_shards_of_one_machine_see_each_others_gpus_and_know_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    own_gpus = ["5", "2", "2"]
    shards = [ReplicaServer() for _ in own_gpus]
    monkeypatch.setattr(ReplicaServer, "load", lambda *_: None)
    visible = {}

    async def serve(rank: int, epoch: int, request: bytes, number: int) -> bytes:
        monkeypatch.setattr("ray.get_gpu_ids", lambda: [int(own_gpus[rank])])
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible.get(rank, own_gpus[rank]))
        result = shards[rank].serve(epoch, request, number)
        visible[rank] = os.environ["CUDA_VISIBLE_DEVICES"]
        return result

    config = CONFIG.model_copy(update={"gpus_per_replica": 1.0})
    replica = ReplicaProcesses("r0", ("a", "a", "b"), config, None, SimpleNamespace(job="job", epoch=1))
    replica.actors = [SimpleNamespace(serve=SimpleNamespace(remote=partial(serve, rank))) for rank in range(3)]
    asyncio.run(replica.load("r0", config, "snapshots"))
    assert visible == {0: "2,5", 1: "2,5", 2: "2"}
    assert [shard._gpu_index for shard in shards] == [1, 0, 0]
