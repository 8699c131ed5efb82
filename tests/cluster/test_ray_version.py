"""What depends on the version of Ray. `make lowest newest` runs it with the oldest and the newest."""

from __future__ import annotations

import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest
import ray
import torch

from actors.cluster import ray_private
from launch.cli import app
from launch.jobs.job_client import JobServer
from tests.support.ray_nodes import TIMEOUT, Cluster, actor_names, free_port, until
from tests.support.tables import labeled_rows, table_run, write_csv
from tests.support.without_ray import without_ray

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

WITHOUT_PRIVATE_PARTS = """
import pkgutil

resolve = pkgutil.resolve_name

def resolve_name(name):
    # These keep the test from asking the clouds' metadata addresses, and from listening on the network.
    is_kept = "start_api_server" in name or "ray_constants" in name
    if name.startswith("ray.") and ":" in name and not is_kept:
        raise AttributeError(name)
    return resolve(name)

pkgutil.resolve_name = resolve_name
"""

OTHER_WORK = """
import os, sys, ray
from actors.cluster.failures import as_zoray_error

@ray.remote(num_cpus=0)
class Actor:
    def __init__(self, fails=False):
        if fails:
            raise KeyError("of its own")

sys.stdout = sys.stderr  # a thread of Ray prints that a worker has died, even into the middle of a line
ray.init(log_to_driver=False)
holder = Actor.options(num_gpus=2).remote()
group = ray.util.placement_group([{"GPU": 2}])
ray.get([holder.__ray_ready__.remote(), group.ready()])
without_gpu = Actor.options(num_gpus=1, runtime_env={"env_vars": {"CUDA_VISIBLE_DEVICES": ""}})
for actor in (Actor.remote(fails=True), without_gpu.remote()):
    try:
        ray.get(actor.__ray_ready__.remote())
        report = "it lives"
    except Exception as error:
        report = str(as_zoray_error(error, "replica r0"))
    os.write(1, f"report {report!r}\\n".encode())
sys.stdin.read()
"""
"""Holds four GPUs until its input ends, and reports two actors that die at their start: in their code, and in Ray's."""


def test_this_ray_has_all_private_parts() -> None:
    names = re.findall(
        r'(?<!f)"(ray\.(?:_|experimental|data\._)[\w.]+:[\w.]+)"', Path(ray_private.__file__).read_text()
    )
    assert len(names) > 10
    for name in names:
        pkgutil.resolve_name(name.partition(".node.get_")[0])  # this process has no node


def start_head(cluster: Cluster, **options: str) -> None:
    if ray.__version__.startswith("2.52."):  # with a token, its dashboard serves no files
        cluster.env["RAY_AUTH_MODE"] = "disabled"
    for name in ("RAY_DASHBOARD_STARTUP_TIMEOUT_S", "RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT"):
        cluster.env[name] = f"{TIMEOUT:.0f}"  # a Ray that was just installed has no bytecode
    cluster.start_head(jobs=True, **options)


def test_a_submitted_run_is_scaled_and_its_actors_have_its_name(cluster: Cluster, undisturbed) -> None:
    start_head(cluster, **{"num-cpus": "2"})
    address = cluster.env.pop("RAY_ADDRESS")
    cluster.hold()
    there = ("--address", cluster.http)
    jobs = JobServer(cluster.http)
    cluster.run("submit", "run.yaml", "run_name=far", *there)
    until(lambda: cluster.steps("far") >= 1, "a step")
    assert "= 2 CPUs; the cluster has room for 2 replicas" in cluster.run("scale", "far", "2", *there)
    until(lambda: len(cluster.active("far")) == 2, "a second replica")
    until(lambda: (status := jobs.run_status(jobs.run("far"))) and status.target == 2, "the status on the dashboard")
    own = " ".join(name for name in actor_names(jobs) if name.startswith("far:"))
    assert "coordinator" in own and "-r0-" in own and "-r1-" in own
    script = "import ray; from actors.cluster.machines import no_room; ray.init(); print(no_room({'CPU': 1}))"
    environment = cluster.env | {"RAY_ADDRESS": address}
    refusal = subprocess.check_output([sys.executable, "-c", script], env=environment, text=True)
    assert "0 of 2 CPU" in refusal and "2 CPU by run far" in refusal
    cluster.release()
    until(lambda: jobs.run("far")["end_time"], "the end of the run")
    log = cluster.run("logs", "far", *there)
    assert jobs.run("far")["status"] == "SUCCEEDED" and "Ray lacks" not in log and "fork server" not in log, log
    assert cluster.ledger("far") == undisturbed


def test_replicas_get_their_gpus_and_are_counted(cluster: Cluster) -> None:
    """The GPUs are made up, so a replica gets as far as the check of the driver."""
    if torch.cuda.is_available():
        pytest.skip("the test is of a machine without a GPU")
    for name in ("ZORAY_FORK_SERVER", "CUDA_VISIBLE_DEVICES"):  # an actor without a GPU starts the job's own server
        cluster.env.pop(name, None)
    start_head(cluster, **{"num-cpus": "8", "num-gpus": "7"})
    environment = dict(cluster.env)
    del cluster.env["RAY_ADDRESS"]
    jobs = JobServer(cluster.http)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", OTHER_WORK], env=environment, **pipes) as other_work:
        reports = [next(line for line in other_work.stdout if line.startswith("report")) for _ in range(2)]
        assert "KeyError: 'of its own'" in reports[0]
        if ray.__version__.startswith("2.52."):  # the newest Ray lets that actor live
            assert "IndexError" in reports[1]
        assert not any("memory" in report for report in reports)
        keys = ["run_name=far", "gpus_per_replica=1", "replicas=4", "memory={kind: zero3, shards: 2}"]
        said = cluster.run("submit", "run.yaml", *keys, "--address", cluster.http)
        assert "4 replicas × 2 shards = 8 GPUs" in said and "room for 1 replica" in said, said

        def refusals() -> list[str]:
            return [line for line in jobs.output(jobs.run("far")["submission_id"]) if "cannot join" in line]

        until(refusals, "a replica's check of its GPU")
        assert re.search("built for CPUs|no NVIDIA driver", refusals()[0]), refusals()


def test_a_worker_predicts_under_ray_data(cluster: Cluster) -> None:
    start_head(cluster, **{"num-cpus": "1"})
    cluster.add(**{"dashboard-agent-listen-port": free_port()})
    del cluster.env["RAY_ADDRESS"]
    path = table_run(cluster.folder / "table", optimizer="adamw", max_steps=1, output_dir=str(cluster.folder / "runs"))
    with without_ray():
        app(["train", str(path), "threads_per_replica=1"], standalone_mode=False)
    rows = write_csv(cluster.folder / "new.csv", labeled_rows(200))
    said = cluster.run("predict", "r", rows, "--to", "out.csv", "--address", cluster.http)
    assert "200 rows" in said and "workers have room for 1 process" in said, said
    assert not re.search(r"(?i)warning|\.cc:", said), said
    assert "AutoscalingCoordinator" not in actor_names(JobServer(cluster.http))


def test_a_run_needs_no_private_part(cluster: Cluster, undisturbed) -> None:
    (cluster.folder / "sitecustomize.py").write_text(WITHOUT_PRIVATE_PARTS)
    cluster.env.pop("ZORAY_FORK_SERVER", None)  # a fork would not import that file
    command = [sys.executable, "-m", "zoray", "train", "run.yaml", "run_name=a"]
    done = subprocess.run(command, cwd=cluster.folder, env=cluster.env, capture_output=True, text=True)
    assert done.returncode == 0 and "start_monitor" in done.stdout + done.stderr, done.stdout + done.stderr
    assert cluster.ledger("a") == undisturbed
