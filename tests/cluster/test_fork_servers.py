"""Replicas start as forks on a cluster, whose machines get a fork server from the job."""

from __future__ import annotations

import json
import subprocess
import sys

import psutil
import pytest

from actors.replica.fork_server import ADDRESS_VARIABLE, is_running
from launch.control import Run
from tests.support.ray_nodes import TIMEOUT, Cluster, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SPARE_MACHINE = """
import os, sys, time
from ray.autoscaler.v2.sdk import get_cluster_status
from actors.replica.fork_server import is_running

def is_idle_with_server():
    idle = get_cluster_status(os.environ["RAY_ADDRESS"]).idle_nodes
    return any(is_running(f"zoray-01000000-{node.node_id}") for node in idle)

while not is_idle_with_server():
    time.sleep(1)
"""
"""Waits until a machine that the autoscaler may remove has the fork server of the cluster's first job."""


@pytest.mark.release
def test_a_jobs_fork_servers_start_its_replicas_keep_no_machine_busy_and_end_with_it(cluster: Cluster) -> None:
    cluster.env.pop(ADDRESS_VARIABLE, None)
    cluster.start_head(**{"num-cpus": "1"})
    cluster.hold()
    cache = cluster.folder / "cache-of-the-job"
    # As Ray's job server hands a runtime environment to a driver.
    job = {"runtime_env": {"env_vars": {"ZORAY_CACHE": str(cache)}}}
    cluster.env["RAY_JOB_CONFIG_JSON_ENV_VAR"] = json.dumps(job)
    run = cluster.start("train", "run.yaml", "run_name=a", "max_steps=100000")
    cluster.reach("a", 1, run)
    assert any(cache.iterdir())
    (first,) = cluster.active("a")
    server = psutil.Process(first.pids[0]).parent()
    assert "actors.replica.fork_server:serve" in server.cmdline()

    psutil.Process(first.pids[0]).kill()
    until(lambda: {replica.name for replica in cluster.active("a")} - {first.name}, "a successor")
    assert psutil.Process(cluster.active("a")[0].pids[0]).parent() == server
    cluster.reach("a", cluster.steps("a") + 2, run)

    del cluster.env["RAY_JOB_CONFIG_JSON_ENV_VAR"]
    spare = cluster.add()
    subprocess.run([sys.executable, "-c", SPARE_MACHINE], env=cluster.env, check=True, timeout=TIMEOUT)

    (raylet,) = (child for child in psutil.Process(spare.pid).children() if child.name() == "raylet")
    (node,) = (word.removeprefix("--node_id=") for word in raylet.cmdline() if word.startswith("--node_id="))
    assert is_running(f"zoray-01000000-{node}")
    raylet.kill()
    until(lambda: not is_running(f"zoray-01000000-{node}"), "the end of a dead raylet's fork server")

    Run(str(cluster.folder / "runs" / "a")).stop()
    assert run.wait(TIMEOUT) == 130, cluster.output("train")
    until(lambda: not server.is_running() or server.status() == psutil.STATUS_ZOMBIE, "the end of the fork server")
