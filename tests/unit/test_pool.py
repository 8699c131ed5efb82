"""The processes of a replica, without Ray."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from ray.exceptions import RayTaskError

from actors.failures import as_zoray_error
from actors.machines import _room
from actors.pool import ReplicaProcesses, Stage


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
        replica, call = ReplicaProcesses("r0", ("node",), None, None, term), asyncio.get_running_loop().create_future()
        replica.joining = asyncio.create_task(replica.reach(Stage.LOADING, call))
        await asyncio.sleep(0)
        call.set_result(None)
        replica.end(healthy=True)
        with pytest.raises(asyncio.CancelledError):
            await replica.joining

    asyncio.run(run())
