"""Snapshots travel through a real Ray. `tests/cluster/test_snapshots.py` has machines that really share no folder."""

import os
import signal

import psutil
import pytest
import ray

from actors.cluster.depot_on_ray import FilesOnHead, SnapshotDepot, depot_name
from actors.cluster.pool import NAMESPACE
from actors.cluster.processes import ReplicaProcesses
from actors.cluster.remote import remote_class
from actors.storage import depot_files
from launch.results.verify import verify
from tests.support.ray_recipes import LONG
from tests.support.ray_runs import after, assert_same_result, grow_to, until
from zoray.run.retention import is_complete

pytestmark = pytest.mark.release


@pytest.fixture(autouse=True)
def unshared(monkeypatch):
    async def missing_files(self, paths):
        return [path for path in paths if path.endswith("config.yaml")]

    monkeypatch.setattr(ReplicaProcesses, "missing_files", missing_files)


def arrival(coordinator, step):
    return until(lambda: is_complete(str(coordinator.folder.snapshots), step))


def test_steps_go_on_beside_a_silent_depot_and_its_successor_serves_a_joiner(inputs, launch, undisturbed):
    depots = []

    async def find_depot(coordinator):
        depot = ray.get_actor(depot_name(coordinator.term.job), NAMESPACE)
        depots.append(psutil.Process(await depot.__ray_call__.remote(lambda _: os.getpid())))

    async def kill_and_join(coordinator):
        assert not is_complete(str(coordinator.folder.snapshots), 8)
        depots[0].kill()
        await arrival(coordinator, 8)
        await grow_to(2)(coordinator)
        await find_depot(coordinator)

    faults = after({1: find_depot, 2: lambda _: depots[0].suspend(), 12: kill_and_join})
    ran = launch(inputs.config(replicas=1, save_steps=8, compact=True, **LONG), at=faults)
    assert ran.snapshots_loaded == [8] and ran.coordinator.training.ledger.floor_step == 24
    assert ran.finish.digest == undisturbed.finish.digest and not ran.logged("left out")
    verify(ran.folder.address, "runs")
    assert not psutil.wait_procs(depots, timeout=60)[1]


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_a_sender_that_is_lost_halfway_costs_only_its_snapshot(inputs, launch, undisturbed, fault):
    def fail_at_second_piece(_actor):
        call = FilesOnHead.call
        depot_files.PIECE_BYTES = 512

        def failing(self, job, method, *arguments):
            if method == "write" and arguments[3]:
                os.kill(os.getpid(), fault)
            return call(self, job, method, *arguments)

        FilesOnHead.call = failing

    async def arm(coordinator):
        # The fault may come before the replica's reply, and a run waits 30 minutes for that of its first snapshot.
        await arrival(coordinator, 8)
        await coordinator.fleet.links["r0"].actors[0].__ray_call__.remote(fail_at_second_piece)

    faults = after({10: arm, 15: lambda coordinator: coordinator.scale(2)})
    ran = launch(inputs.config(replicas=1, save_steps=8, **LONG), at=faults)
    assert_same_result(ran, undisturbed)
    assert ran.logged("WARNING", "r0") and is_complete(str(ran.folder.snapshots), 24)
    assert not list(ran.folder.snapshots.glob(".transfer-*"))


def test_a_depot_without_a_coordinator_ends_for_good(local_ray):
    depot = remote_class(SnapshotDepot).options(num_cpus=0, max_restarts=-1, max_task_retries=-1).remote({}, 1)
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(depot.__ray_call__.remote(lambda _: signal.pause()))
