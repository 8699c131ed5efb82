"""A sharded replica on a machine that cannot see the run's folder."""

import os
import signal
import subprocess

import psutil
import pytest

from benchmarks.support.raylets import hiding
from tests.support.ray_nodes import TIMEOUT, Cluster, until
from zoray.run.retention import is_complete, snapshot_steps

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(900)]


def test_snapshots_outlast_a_takeover_and_serve_a_resume_and_an_export(cluster: Cluster, monkeypatch) -> None:
    run = cluster.folder / "runs/a"
    run.parent.mkdir()
    if subprocess.run([*hiding(run.parent), "true"], capture_output=True).returncode:
        pytest.skip("this machine allows no mount namespaces")
    cache = cluster.folder / "cache"
    cluster.env["ZORAY_CACHE"] = str(cache)
    shared_fork_server = {name: cluster.env.pop(name) for name in cluster.env.keys() & {"ZORAY_FORK_SERVER"}}
    head = psutil.Process(cluster.start_head(**{"num-cpus": "0"}).pid)
    start_ray = cluster._start_ray
    monkeypatch.setattr(cluster, "_start_ray", lambda command: start_ray([*hiding(run.parent), *command]))
    cluster.add(**{"num-cpus": "2"})
    cluster.hold(1)
    keys = ["run_name=a", "memory={kind: zero3, shards: 2}", "threads_per_replica=1", "lr_scheduler_type=constant"]
    train = cluster.start("train", "run.yaml", *keys, "save_steps=4", "max_steps=12", "compact=true")
    cluster.reach("a", 1, train)

    (depot,) = (child for child in head.children(recursive=True) if "ray::Snapshot" in child.name())
    depot.suspend()  # holds the transfer open
    cluster.reach("a", 5, train)
    os.kill(cluster.state("a")["pid"], signal.SIGKILL)
    cluster.reach("a", 7, train)
    assert not is_complete(str(run / "snapshots"), 4)
    depot.resume()
    cluster.release()
    assert train.wait(TIMEOUT) == 0, cluster.output("train")
    assert snapshot_steps(str(run / "ledger/floor")) == [4, 8, 12]
    until(lambda: not depot.is_running(), "the end of the depot")

    cluster.run("resume", "a", "max_steps=13", f"snapshot_dir={run.parent}/moved")  # so only the floor has step 12
    assert "snapshot of step 12" in (run / "log.txt").read_text() and is_complete(f"{run.parent}/moved/a", 13)
    assert not [*cache.glob(".new-*"), *run.parent.rglob(".transfer-*")]
    cluster.env |= shared_fork_server  # not before: its forks see all folders
    cluster.run("export", "a", "--to", "exported")
