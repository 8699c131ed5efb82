"""A run whose `snapshot_dir` hangs, on a real Ray."""

from __future__ import annotations

import shutil
import threading

import pytest

from tests.support.ray_runs import Inputs, Launch, after


@pytest.mark.release
def test_the_only_replica_goes_on_to_the_end(inputs: Inputs, launch: Launch, tmp_path) -> None:
    def hang(_actor) -> None:
        disk_usage = shutil.disk_usage
        # The process outlives the run, so other folders must go on working.
        shutil.disk_usage = lambda path: threading.Event().wait() if str(tmp_path) in str(path) else disk_usage(path)

    async def lose_the_mount(coordinator) -> None:
        (replica,) = coordinator.fleet.links.values()
        await replica.actors[0].__ray_call__.remote(hang)

    config = inputs.config(replicas=1, max_steps=8, save_steps=2, snapshot_dir=str(tmp_path))
    ran = launch(config, at=after({3: lose_the_mount}))
    assert (ran.finish.reason, ran.finish.step, ran.coordinator.state.counters.lost) == ("done", 8, 0)
    assert ran.logged("snapshot", "step 4", "left out")
    assert [file.parent.name for file in tmp_path.rglob("snapshot.json")] == ["step-2"]
