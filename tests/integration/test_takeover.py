"""Coordinators die and freeze under a supervisor on a real Ray: the replicas stay, and the ledger does not change."""

import os
import signal

import psutil
import pytest
import ray

from actors.cluster.claims import ClaimedReplicaActor
from actors.cluster.remote import remote_class
from actors.cluster.server import Superseded
from actors.coordinator.supervision import supervisor as supervising
from launch.control import Run
from tests.support.supervisor import supervised
from zoray.errors import ResourceError

pytestmark = pytest.mark.slow


def ended(pids):
    processes = [psutil.Process(pid) for pid in pids if psutil.pid_exists(pid)]
    return not psutil.wait_procs(processes, timeout=60)[1]


def test_a_killed_and_a_frozen_coordinator_are_replaced_and_the_replica_keeps_its_weights(inputs, launch, monkeypatch):
    config = inputs.config(replicas=1, max_steps=100_000, lr_scheduler_type="constant", directions=2)
    kill = ray.kill
    seen = {"pids": set(), "step": 0}
    monkeypatch.setattr(supervising, "REPLY_TIMEOUT", 5.0)

    def show(folder, status):
        seen["pids"] |= {pid for replica in status.replicas for pid in replica.pids}
        if status.progress.step <= seen["step"] + 1 or status.state != "running":
            return
        seen["step"] = status.progress.step
        takeovers = status.faults["takeovers"]
        if takeovers == 0:
            os.kill(folder.read_state()["pid"], signal.SIGKILL)
        elif takeovers == 1:
            seen["frozen"] = folder.read_state()["pid"]
            monkeypatch.setattr(ray, "kill", lambda actor: seen.setdefault("spared", actor))  # as if it were cut off
            os.kill(seen["frozen"], signal.SIGSTOP)
        elif "spared" in seen:
            os.kill(seen["frozen"], signal.SIGCONT)
            while seen.get("fenced") is None:
                seen["fenced"] = ray.get(seen["spared"].status.remote()).text
            monkeypatch.setattr(ray, "kill", kill)
            kill(seen.pop("spared"))
        elif "stopped" not in seen:
            seen["stopped"] = Run(str(folder.path)).stop()

    with supervised(config, show) as (folder, supervisor):
        finish = supervisor.run()
    assert finish.reason == folder.read_state()["state"] == "stopped" and folder.read_state()["epoch"] >= 3
    assert len(seen["pids"]) == 1 and ended(seen["pids"])
    # The frozen one knows that it was replaced, and has written nothing since.
    assert "coordinator" in seen["fenced"] and seen["fenced"] not in folder.log.read_text()
    assert not list(folder.path.glob("handover*"))
    alone = launch(config.model_copy(update={"max_steps": finish.step}))
    assert (alone.ledger, alone.finish.digest) == ((folder.ledger / "commits.bin").read_bytes(), finish.digest)


@pytest.mark.release
def test_a_fault_that_repeats_ends_the_run_and_its_replicas(inputs, local_ray, monkeypatch):
    monkeypatch.setattr(supervising, "MAX_TAKEOVERS", 1)
    pids = set()

    def show(folder, status):
        if status.state == "running" and not pids:
            pids.update(status.replicas[0].pids)
            os.kill(*pids, signal.SIGSTOP)  # no step can follow
        if pids and folder.read_state().get("pid") not in (None, show.killed):
            show.killed = folder.read_state()["pid"]
            os.kill(show.killed, signal.SIGKILL)

    show.killed = None
    config = inputs.config(replicas=1, max_steps=100_000)
    with (
        pytest.raises(ResourceError, match="2 coordinators"),
        supervised(config, show) as (folder, supervisor),
    ):
        supervisor.run()
    assert folder.read_state()["state"] == "failed" and "died" in folder.read_state()["text"]
    assert ended(pids)


def test_a_replica_obeys_the_newest_epoch_and_ends_when_nobody_claims_it(local_ray):
    actor = remote_class(ClaimedReplicaActor).options(num_cpus=0).remote(2)
    claimed = actor.claim.remote("r0", 2)
    refused = actor.call.remote(1, "position")
    pid = actor.__ray_call__.remote(lambda _: os.getpid())
    assert ray.get(claimed) == 0
    with pytest.raises(ray.exceptions.RayTaskError) as caught:
        ray.get(refused)
    assert isinstance(caught.value.cause, Superseded) and ended([ray.get(pid)])
