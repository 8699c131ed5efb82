"""A machine whose GPUs are declared to Ray, and of which one computes wrongly."""

from __future__ import annotations

from urllib.request import urlopen

import pytest

from tests.support import declared_gpus
from tests.support.ray_nodes import Cluster, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

KEYS = ("objective=loss", "max_steps=250", "directions=4", "directions_per_pass=1", "dtype=float32")


def test_the_bad_gpu_stays_unused_and_the_others_give_an_undisturbed_runs_ledger(cluster: Cluster) -> None:
    cluster.run("train", "run.yaml", "run_name=alone", *KEYS)
    cluster.env.pop("CUDA_VISIBLE_DEVICES", None)
    cluster.env |= declared_gpus.environment(bad_gpu=1)
    cluster.start_head(**{"num-cpus": "5", "num-gpus": "5", "labels": "zoray.io/node=node-7"})
    cluster.hold(0)
    train = cluster.start("train", "run.yaml", "run_name=far", "replicas=4", "gpus_per_replica=1", *KEYS)

    def has_replicas(count: int) -> bool:
        return cluster.state("far").get("state") == "running" and len(cluster.active("far")) == count

    until(lambda: has_replicas(4), "four replicas")
    cluster.allow(200)
    until(lambda: cluster.status("far").cordon and has_replicas(4), "a successor on the fifth GPU")
    cluster.reach("far", 200, train)
    status = cluster.status("far")
    assert status.left_out == ["node-7/gpu1 (faulty)"] and len(status.gpus) == 5
    assert status.faults["rewinds"] == 1 and status.steps_redone > 0
    assert "kubectl cordon node-7" in cluster.run("status", "far")
    assert "kubectl cordon node-7" in cluster.output("train")
    with urlopen(status.progress.metrics_url) as metrics:
        series = [line for line in metrics.read().decode().splitlines() if line.startswith("zoray_device_faulty")]
    assert len(series) == 1 and 'machine="node-7"' in series[0] and 'gpu="gpu1"' in series[0]

    cluster.run("scale", "far", "--exclude", "node-7/gpu0")
    until(lambda: has_replicas(3), "a replica less")
    cluster.run("stop", "far")
    train.wait()
    resume = cluster.start("resume", "far")
    until(lambda: has_replicas(3), "the replicas of the resumed run")
    cluster.release()
    assert resume.wait() == 0, cluster.output("resume")
    joins = [line for line in cluster.output("resume").splitlines() if "joins" in line]
    assert len(joins) == 3 and not any("gpu0" in line or "gpu1" in line for line in joins), cluster.output("resume")
    assert cluster.ledger("far") == cluster.ledger("alone")
