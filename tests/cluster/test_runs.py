"""What the design promises, on a cluster whose nodes, coordinator and driver are killed."""

from __future__ import annotations

import json
import os
import signal
import subprocess

import psutil
import pytest
import yaml

from launch.control import Run
from launch.jobs.job_client import FOLDER_KEY, JobServer
from tests.cluster.sickness import switch
from tests.support.bad_link import BadLink
from tests.support.hold import HOOK
from tests.support.processes import ended
from tests.support.ray_nodes import ENDLESS, TIMEOUT, Cluster, free_port, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

Ledger = dict[str, bytes]


def runs_node(process, node):
    """Whether this `ray start` has started the raylet with that id."""
    return any(f"--node_id={node}" in child.cmdline() for child in psutil.Process(process.pid).children())


def test_machines_of_coordinators_and_replicas_come_and_go(cluster: Cluster, undisturbed: Ledger) -> None:
    head = cluster.start_head(**{"num-cpus": "0"})
    cluster.hold()
    own = cluster.add(**{"num-cpus": "0"})
    run = cluster.start("train", "run.yaml", "run_name=a", "coordinator_node=worker")
    until(lambda: "pid" in cluster.state("a"), "a coordinator")
    first = cluster.add()
    cluster.reach("a", 1, run)
    (replica,) = cluster.active("a")
    assert runs_node(own, cluster.state("a")["node"])

    cluster.kill(own)
    until(lambda: cluster.state("a")["epoch"] > 1, "a takeover")
    cluster.reach("a", cluster.steps("a") + 2, run)
    assert [adopted.pids for adopted in cluster.active("a")] == [replica.pids]
    assert cluster.state("a")["node"] == replica.node

    first.terminate()  # Ray drains the machine of both
    until(lambda: cluster.state("a")["node"] != replica.node, "a second takeover")
    cluster.add()
    until(lambda: {other.node for other in cluster.active("a")} - {replica.node}, "another replica")
    cluster.reach("a", cluster.steps("a") + 2, run)

    head.terminate()
    assert run.wait(TIMEOUT) == 130, cluster.output("train")
    assert "zoray resume a" in cluster.output("train")
    assert cluster.state("a")["state"] == "stopped" and cluster.state("a")["step"] == cluster.steps("a")
    assert undisturbed["commits.bin"].startswith(cluster.ledger("a")["commits.bin"])


@pytest.mark.release
def test_a_run_goes_on_before_ray_reports_a_dead_machine(cluster, undisturbed):
    cluster.env["RAY_health_check_failure_threshold"] = "10000"
    cluster.start_head(**{"num-cpus": "0"})
    cluster.hold()
    first = cluster.add(**{"num-cpus": "4"})
    run = cluster.start("train", "run.yaml", "run_name=a")
    cluster.reach("a", 1, run)
    cluster.add()
    cluster.kill(first)
    until(lambda: [replica.name for replica in cluster.status("a").replicas] == ["r0", "r1"], "a successor")
    cluster.release()
    assert run.wait(TIMEOUT) == 0, cluster.output("train")
    assert cluster.ledger("a") == undisturbed


@pytest.mark.release
def test_shards_on_two_machines_outlive_a_coordinator_and_end_with_a_silent_machine_or_the_job(
    cluster: Cluster, undisturbed: Ledger
) -> None:
    cluster.env["RAY_health_check_failure_threshold"] = "10000"  # only the run itself can notice a silent machine
    cluster.start_head(**{"num-cpus": "0"})
    cluster.hold()
    cluster.add()
    second = cluster.add()
    run = cluster.start("train", "run.yaml", "run_name=a", "memory={kind: zero3, shards: 2}")
    cluster.reach("a", 1, run)
    (sharded,) = cluster.active("a")
    assert len(set(sharded.nodes)) == 2

    os.kill(cluster.state("a")["pid"], signal.SIGKILL)
    until(lambda: cluster.state("a")["epoch"] > 1, "a takeover")
    cluster.reach("a", cluster.steps("a") + 2, run)
    assert [adopted.pids for adopted in cluster.active("a")] == [sharded.pids]

    log = cluster.folder / "runs" / "a" / "log.txt"
    pids = {runs_node(second, node): pid for node, pid in zip(sharded.nodes, sharded.pids, strict=True)}
    silences = log.read_text().count("is silent")
    with cluster.frozen(second, [pids[True]]):
        until(lambda: log.read_text().count("is silent") > silences, "a suspicion")
    cluster.reach("a", cluster.steps("a") + 2, run)
    assert [woken.pids for woken in cluster.active("a")] == [sharded.pids]

    Run(str(cluster.folder / "runs" / "a")).scale(1, "{kind: resident}")
    with cluster.frozen(second, [pids[True]]):
        until(lambda: ended([pids[False]]), "the end of the other shard")
        cluster.reach("a", cluster.steps("a") + 2, run)
        cluster.kill(second)
    (resident,) = cluster.active("a")
    assert f"shard on {sharded.host}" in log.read_text()

    run.kill()
    until(lambda: ended([*resident.pids, cluster.state("a")["pid"]]), "the end of the job's processes")
    assert undisturbed["commits.bin"].startswith(cluster.ledger("a")["commits.bin"])


@pytest.fixture
def link(cluster: Cluster):
    """A bad link with a login, which is the commands' only way to the cluster's head."""
    cluster.start_head(jobs=True, **{"num-cpus": "2"})
    del cluster.env["RAY_ADDRESS"]
    cluster.env["RAY_JOB_HEADERS"] = '{"Cookie": "user=me"}'
    with BadLink(cluster.http, longest=1 << 19, cookie="user=me") as link:
        yield link


def test_a_run_is_controlled_through_the_job_server_alone(cluster: Cluster, link: BadLink, undisturbed: Ledger) -> None:
    cluster.hold(2)
    there = ("--address", link.address)
    assert "run far" in cluster.run("submit", "run.yaml", "run_name=far", *there)
    until(lambda: cluster.steps("far") >= 2, "step 2")
    assert "a step has work for" in cluster.run("scale", "far", "4", *there)
    jobs = JobServer(cluster.http)
    until(lambda: (status := jobs.run_status(jobs.run("far"))) and status.target == 4, "the status on the dashboard")
    cluster.run("scale", "far", "4", "--grow", *there)  # there is room for two, and they have a pass each as it is
    until(lambda: (status := jobs.run_status(jobs.run("far"))) and status.grow == "replicas", "growth")
    assert json.loads(cluster.run("status", "far", "--json", *there))["target"] == 4
    assert "step " in cluster.run("logs", "far", *there)

    cluster.run("submit", "run.yaml", "run_name=far", *there, code=6)
    cluster.run("submit", "run.yaml", "run_name=bad", "task.train=nowhere", *there, code=3)
    assert "nowhere" in cluster.run("logs", "bad", *there)
    cluster.run("logs", "nothing", *there, code=6)

    cluster.run("delete", "far", "--yes", *there, code=6)
    submissions = len(link.submissions)
    assert link.address in cluster.run("stop", "far", *there) and len(link.submissions) == submissions
    cluster.run("logs", "far", "--follow", *there, code=130)
    assert cluster.steps("far") == 2
    assert cluster.state("far")["state"] == "stopped" and "goes_on" not in cluster.state("far")
    rows = {row["name"]: row["state"] for row in json.loads(cluster.run("list", "--json", *there))}
    assert rows == {"far": "stopped", "bad": "failed"}
    cluster.release()
    cluster.run("resume", "far", "--follow", *there)
    assert cluster.ledger("far") == undisturbed
    assert [job["status"] for _, job in jobs.history()] == ["STOPPED", "FAILED", "SUCCEEDED"]

    large = os.urandom(5 << 20)
    (cluster.folder / "runs/far/inputs/large").write_bytes(large)
    cluster.run("copy", "far", "--to=home", *there)
    assert (cluster.folder / "home/inputs/large").read_bytes() == large and link.cuts > 5
    (cluster.folder / "runs/far/inputs/large").unlink()  # `delete` would leave it, as it is not the run's
    cluster.run("delete", "far", "--yes", *there)
    assert not (cluster.folder / "runs/far").exists() and list(jobs.runs()) == ["bad"]
    failed = [job for job in jobs.dashboard.json("GET", "/api/jobs/") if job["status"] == "FAILED"]
    assert [job["submission_id"] for job in failed] == [jobs.run("bad")["submission_id"]]


def start_options(group):
    """The options of `ray start` in a group's pods, without addresses: here all nodes share one machine."""
    return {name: value for name, value in group["rayStartParams"].items() if not name.endswith(("-port", "-host"))}


@pytest.mark.release
def test_a_rendered_job_continues_on_a_new_cluster(cluster: Cluster, undisturbed: Ledger) -> None:
    """KubeRay starts the job again on another Ray cluster when the head is lost."""
    text = cluster.run("render", "run.yaml", "run_name=pods", "--memory", "1Gi")
    objects = {manifest["kind"]: manifest for manifest in yaml.safe_load_all(text.partition("note: ")[0])}
    (cluster.folder / "config.yaml").write_text(objects["ConfigMap"]["data"]["run.yaml"])
    spec = objects["RayJob"]["spec"]
    nodes = spec["rayClusterSpec"]
    command = spec["entrypoint"].replace("/etc/zoray/run.yaml", "config.yaml")
    cluster.hold()
    for attempt in range(2):
        head = cluster.start_head(jobs=True, **start_options(nodes["headGroupSpec"]))
        worker = cluster.add(**start_options(nodes["workerGroupSpecs"][0]))
        jobs = JobServer(cluster.http)
        assert spec["metadata"][FOLDER_KEY] == "runs/pods"
        submitted = jobs.submit(command, spec["metadata"], {})
        if attempt == 0:
            until(lambda: cluster.steps("pods") >= 2, "step 2")
            cluster.kill(head)
            cluster.kill(worker)
            cluster.release()
    assert "error" not in "".join(jobs.follow(submitted)) and jobs.run("pods")["status"] == "SUCCEEDED"
    assert cluster.ledger("pods") == undisturbed


def start_autoscaling(cluster):
    """Start a head with Ray's own autoscaler, whose machines are processes here."""
    port = free_port()
    provider = {
        "type": "fake_multinode",
        "gcs_address": f"127.0.0.1:{port}",
        "disable_node_updaters": True,
        "worker_liveness_check": False,
    }
    machines = {
        "ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
        "worker": {"resources": {"CPU": 1}, "node_config": {}, "min_workers": 0, "max_workers": 3},
    }
    parts = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    settings = {
        "cluster_name": "grows",
        "max_workers": 3,
        "provider": provider,
        "available_node_types": machines,
        "head_node_type": "ray.head.default",
        "idle_timeout_minutes": 5,
        "upscaling_speed": 1.0,
        "auth": {},
        "file_mounts": {},
        "cluster_synced_files": [],
    }
    settings |= {f"{part}_commands": [] for part in parts}
    path = cluster.folder / "autoscaler.json"
    path.write_text(json.dumps(settings))
    cluster.env |= {"RAY_FAKE_CLUSTER": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "1"}
    cluster.start_head(**{"port": str(port), "num-cpus": "0", "autoscaling-config": str(path)})


@pytest.mark.release
def test_the_autoscaler_replaces_a_machine_on_which_no_replica_loads(cluster, undisturbed):
    cluster.env[HOOK] = "tests.cluster.sickness.install"
    switch(cluster, "first.load", "raise")
    start_autoscaling(cluster)
    assert "no GPU is usable" in cluster.run("train", "run.yaml", "run_name=a")
    assert cluster.ledger("a") == undisturbed


@pytest.mark.release
def test_a_cluster_without_machines_grows_for_a_run(cluster: Cluster, undisturbed: Ledger) -> None:
    start_autoscaling(cluster)
    assert "waiting" in cluster.run("train", "run.yaml", "run_name=a", "replicas=2")
    assert cluster.ledger("a") == undisturbed

    cluster.hold(ENDLESS)
    run = cluster.start("train", "run.yaml", "run_name=b", "replicas=2", "max_steps=100000")
    cluster.reach("b", 1, run)
    assert cluster.passes("b") == 2
    cluster.run("scale", "b", "3", "--grow")
    until(lambda: cluster.passes("b") == 3, "a pass for the replica of the third machine")
    assert len({replica.node for replica in cluster.active("b")}) == 3
    cluster.run("scale", "b", "1")
    until(lambda: cluster.passes("b") == 2, "the first batch")
    cluster.run("stop", "b")
    assert run.wait(TIMEOUT) == 130, cluster.output("train")

    def nothing_is_asked_for() -> bool:
        status = subprocess.run(["ray", "status"], env=cluster.env, capture_output=True, text=True).stdout
        return "From request_resources:\n (none)" in status

    until(nothing_is_asked_for, "the withdrawal of the request for machines")
