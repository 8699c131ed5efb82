"""The rendered manifests on real pods. The tests are the steps of one story, with the commands of k8s/README.md.

CI leaves out the steps that are marked `release`, so the others must not need them.
"""

from __future__ import annotations

import json
import re
import secrets
import stat
from typing import Any

import pytest
import yaml

from benchmarks.support.dashboards import Api, unanswered
from tests.kubernetes.cluster import IMAGE, ROOT, Cluster, assert_nothing_was_sent_out, wait_for
from tests.kubernetes.kuberay import pod_of
from tests.kubernetes.prometheus import start_prometheus

STEPS = 160
RUN = "run.yaml run_name=first --plain"
LEDGER = "ledger/commits.bin"

JOIN_RAY = (
    "import sys, ray._raylet; print(len(ray._raylet.GcsClient(address=sys.argv[1]).get_all_node_info()), 'nodes')"
)
ABORT_RAYLET = """
import os, signal, time, psutil

def raylets():
    return {process.pid for process in psutil.process_iter(["name"]) if process.info["name"] == "raylet"}

while not raylets():
    time.sleep(0.005)
os.kill(raylets().pop(), signal.SIGABRT)
"""
KILL_RAY = """
import psutil
for process in psutil.Process(1).children(recursive=True):
    process.kill()
"""

pytestmark = pytest.mark.timeout(1800)  # the first test may have to build the image


@pytest.fixture(scope="module")
def prometheus(node: Cluster) -> Api:
    return start_prometheus(node)


@pytest.fixture
def stranger(cluster: Cluster) -> None:
    """The pod `stranger`, in another namespace than the runs."""
    if cluster.attempt("kubectl get pod/stranger").returncode:
        cluster.run(f"kubectl run stranger --image={IMAGE} -- sleep infinity")
    cluster.run("kubectl wait --for=condition=Ready pod/stranger --timeout=2m")


@pytest.fixture
def first_ledger(cluster: Cluster) -> bytes:
    """The whole ledger of the run `first`. If no earlier step has started and disturbed that run, it is made here."""
    if not (cluster.volume / "runs" / "first").exists():
        start_first(cluster)
    (cluster.volume / "slow").unlink(missing_ok=True)
    cluster.run("kubectl -n zoray wait --for=condition=complete job/first --timeout=1h")
    return cluster.file("first", LEDGER)


def start_first(cluster: Cluster) -> None:
    cluster.write_run(method="curvature", max_steps=STEPS, directions=6, per_direction_batch_size=2)
    (cluster.volume / "slow").touch()
    cluster.run("zoray upload run.yaml")
    cluster.apply(*cluster.render(RUN))


def name_of(pod: Any) -> str:
    return pod["metadata"]["name"]


def workers(cluster: Cluster, run: str = "first") -> int:
    return cluster.get(f"deployment/{run}-workers")["spec"]["replicas"]


def wait_for_replicas(cluster: Cluster, count: int) -> None:
    """Until there are so many worker pods, each with a replica at work, and the run wants no more."""

    def follows() -> bool:
        working = cluster.working_pods("first")
        if len(working) != count or (cluster.status("first") or {}).get("target") != count:
            return False
        return working == set(map(name_of, cluster.pods("first", "worker")))

    wait_for(follows, f"{count} replicas")


def wait_for_commit(cluster: Cluster) -> None:
    before = cluster.commits("first")
    wait_for(lambda: cluster.commits("first") > before, "a commit")


def python_in(cluster: Cluster, pod: str, script: str) -> None:
    """Run a script that may end the pod's container, and so itself."""
    cluster.attempt(f"kubectl -n zoray exec -i {pod} -- python -", script)


def test_one_command_uploads_and_one_starts_a_run(cluster: Cluster, prometheus: Api) -> None:
    start_first(cluster)
    wait_for_commit(cluster)
    assert (cluster.volume / "runs" / "first" / LEDGER).stat().st_uid == 1000
    # The umask of a pod is 022: its group may read, and other users nothing. The head and a worker have used both.
    assert stat.S_IMODE((cluster.volume / "runs" / "first").stat().st_mode) & 0o777 == 0o750
    assert stat.S_IMODE((cluster.volume / "train.jsonl").stat().st_mode) == 0o640
    assert "run first" in cluster.run("kubectl -n zoray logs job/first")
    limit = cluster.run("kubectl -n zoray exec job/first -- cat /sys/fs/cgroup/memory/memory.limit_in_bytes")
    assert int(limit) <= 2.3 * 2**30, "all steps run on a head that fits GKE's default node"


def test_the_run_follows_kubectl_scale_and_a_raylet_that_aborts_is_replaced(cluster: Cluster) -> None:
    (old,) = map(name_of, cluster.pods("first", "worker"))
    cluster.run("kubectl -n zoray scale deployment/first-workers --replicas=3")
    new = wait_for(lambda: set(map(name_of, cluster.pods("first", "worker"))) - {old}, "a new pod", 0.1).pop()
    python_in(cluster, new, ABORT_RAYLET)
    wait_for_replicas(cluster, 3)
    assert cluster.get(f"pod/{new}")["status"]["containerStatuses"][0]["restartCount"] == 1
    assert "3 of 3" in cluster.run("kubectl -n zoray exec job/first -- zoray status first")
    log = cluster.run("kubectl -n zoray logs job/first")
    assert "1 of 3 replicas" in log
    node = cluster.get(f"pod/{new}")["spec"]["nodeName"]
    assert f"on {new} ({node})" in log and cluster.status("first")["machines"][node] == "usable"
    assert "starting Ray" not in log, "the run joins the Ray of its pod"


def test_applying_again_changes_nothing(cluster: Cluster) -> None:
    before = cluster.get("job/first deployment/first-workers")["items"]
    cluster.apply(*cluster.render(RUN))
    after = cluster.get("job/first deployment/first-workers")["items"]
    assert [described["spec"] for described in after] == [described["spec"] for described in before]


def test_a_changed_run_file_is_refused_when_it_is_applied(cluster: Cluster) -> None:
    before = cluster.get("configmap/first")["data"]
    config_map, *_ = cluster.render(f"{RUN} directions=4")
    refused = cluster.attempt("kubectl apply -f -", json.dumps(config_map))
    assert refused.returncode and "immutable" in refused.stderr
    assert cluster.get("configmap/first")["data"] == before


def test_prometheus_finds_the_run_and_every_query_has_data(cluster: Cluster, prometheus: Api) -> None:
    """On a busy node, a scrape can time out, which ends all series until the next one. A rate needs two scrapes."""
    (head,) = map(name_of, cluster.pods("first", "head"))

    def is_answered() -> bool:
        missing = unanswered(prometheus, "first", "1m")
        print("Queries without data:", missing)
        return not missing

    with cluster.network():
        assert [labels["pod"] for labels, _ in wait_for(lambda: prometheus.now("up == 1"), "a scrape")] == [head]
        wait_for(lambda: prometheus.now('zoray_replicas{state="active"} == 3'), "a scrape of three replicas")
        wait_for(is_answered, "data for every query", 2)
        assert prometheus.now('ALERTS{alertstate="firing",severity="critical"}') == []


@pytest.mark.release
def test_a_strangers_pod_is_refused(cluster: Cluster, stranger: None) -> None:
    """By the token: this node's network does not enforce the policy."""
    gcs = cluster.get("service/first-head")["spec"]["clusterIP"] + ":6379"
    join = f"python - {gcs}"
    assert "nodes" in cluster.run(f"kubectl -n zoray exec -i job/first -- {join}", JOIN_RAY)
    guess = "env RAY_AUTH_MODE=token RAY_AUTH_TOKEN=guess"
    for prefix in ("", guess):
        refused = cluster.attempt(f"kubectl exec -i stranger -- {prefix} {join}", JOIN_RAY)
        assert refused.returncode and "nodes" not in refused.stdout and "token" in refused.stderr.lower()
    token = (cluster.volume / ".pods" / "first" / "token").read_text()
    assert len(token) == 64 and token not in json.dumps(cluster.get("all,configmaps"))


@pytest.mark.release
def test_the_run_outlives_a_deleted_and_a_killed_worker(cluster: Cluster) -> None:
    deleted, killed, _ = map(name_of, cluster.pods("first", "worker"))
    assert_nothing_was_sent_out(cluster, deleted, killed, "job/first")
    cluster.run(f"kubectl -n zoray delete pod {deleted} --wait=false")
    python_in(cluster, killed, KILL_RAY)
    wait_for(lambda: killed not in cluster.working_pods("first"), "the loss")
    wait_for_commit(cluster)
    wait_for_replicas(cluster, 3)
    log = cluster.run("kubectl -n zoray logs job/first")
    assert len([line for line in log.splitlines() if "lost" in line and killed in line]) == 1
    assert "state-dump" not in log and not re.search("[0-9a-f]{56}", log)


def test_scaling_down_keeps_the_replica_of_the_pod_that_stays(cluster: Cluster) -> None:
    before = {replica["name"] for replica in wait_for(lambda: cluster.status("first"), "a status")["replicas"]}
    cluster.run("kubectl -n zoray scale deployment/first-workers --replicas=1")
    wait_for_replicas(cluster, 1)
    assert {replica["name"] for replica in wait_for(lambda: cluster.status("first"), "a status")["replicas"]} <= before


def test_a_deleted_head_comes_back_without_a_command(cluster: Cluster) -> None:
    (worker,) = cluster.pods("first", "worker")
    (head,) = map(name_of, cluster.pods("first", "head"))
    cluster.run(f"kubectl -n zoray delete pod {head}")
    wait_for_commit(cluster)
    wait_for_replicas(cluster, 1)
    (same,) = cluster.pods("first", "worker")
    assert (
        same["status"]["containerStatuses"][0]["containerID"] == worker["status"]["containerStatuses"][0]["containerID"]
    )
    assert "failed" not in cluster.get("job/first")["status"]
    assert json.loads(cluster.file("first", "metrics/scaling.jsonl").splitlines()[-1])["replicas"] == 1
    assert cluster.run("kubectl -n zoray exec job/first -- printenv POD_NAMESPACE ZORAY_JOB") == "zoray\njob/first\n"


def test_the_workers_end_with_the_run(cluster: Cluster) -> None:
    assert cluster.commits("first") < STEPS
    (cluster.volume / "slow").unlink()
    cluster.run("kubectl -n zoray wait --for=condition=complete job/first --timeout=1h")
    wait_for(lambda: not cluster.get("pods -l app.kubernetes.io/component=worker")["items"], "the workers' end")
    cluster.apply(*cluster.render(RUN))
    assert workers(cluster) == 0
    cluster.run("zoray logs first --kubernetes > first.log")
    assert (cluster.laptop / "first.log").read_bytes() == cluster.file("first", "log.txt") != b""
    assert cluster.commits("first") == STEPS


@pytest.mark.release
def test_the_batch_follows_kubectl_scale(cluster: Cluster) -> None:
    """In a run of its own: the ledger of the first is compared with that of one replica."""
    run = "first-growing"
    (cluster.volume / "slow").touch()
    cluster.apply(*cluster.render(f"run.yaml run_name={run} directions=2 grow=replicas max_steps=1000 --plain"))
    assert wait_for(lambda: cluster.passes(run), "a commit") == 1
    for pods in (2, 1):
        cluster.run(f"kubectl -n zoray scale deployment/{run}-workers --replicas={pods}")
        wait_for(lambda pods=pods: cluster.passes(run) == pods, f"a step of {pods} passes")
    (cluster.volume / "slow").unlink()
    cluster.run(f"kubectl -n zoray delete job/{run}")  # its workers then scale to 0


@pytest.mark.release
def test_one_command_downloads_the_model(cluster: Cluster) -> None:
    # This run goes on beside the next steps, to save time.
    cluster.add_volume("roots", owner=0)
    claim = yaml.safe_load((ROOT / "k8s" / "base" / "cluster" / "storage.yaml").read_text())
    claim["metadata"] = {"name": "roots", "namespace": "zoray"}
    cluster.apply(claim, *cluster.render("run.yaml run_name=refused --plain --storage-claim=roots --retries=0"))

    cluster.run("zoray export first --kubernetes --to model")
    from safetensors.torch import load_file

    base = load_file(cluster.laptop / "base" / "model.safetensors")
    trained = load_file(cluster.laptop / "model" / "model.safetensors")
    assert trained.keys() == base.keys() and not any(trained[name].float().equal(base[name].float()) for name in base)
    assert (cluster.laptop / "model" / "tokenizer.json").is_file()
    assert not list(cluster.volume.glob(".export-*"))


@pytest.mark.release
def test_the_ledger_is_that_of_an_undisturbed_run_on_the_pods_of_a_ray_job(
    cluster: Cluster, first_ledger: bytes, stranger: None
) -> None:
    config_map, policy, job = cluster.render("run.yaml run_name=undisturbed")
    token = secrets.token_hex()
    cluster.apply(config_map, policy, pod_of(job, "head", token, "--head"))
    address = wait_for(lambda: cluster.get("pod/undisturbed-head")["status"].get("podIP"), "the head's address")
    cluster.run("kubectl -n zoray wait --for=condition=Ready pod/undisturbed-head --timeout=3m")
    cluster.apply(pod_of(job, "worker", token, f"--address={address}:6379"))

    refused = cluster.attempt(f"kubectl exec stranger -- zoray list --address {address}:8265")
    assert refused.returncode == 7 and "token" in refused.stderr
    submit = f"zoray submit /etc/zoray/run.yaml --follow --address {address}:8265"
    assert "delete rayjob/undisturbed" in cluster.run(f"kubectl -n zoray exec undisturbed-head -- {submit}")
    assert cluster.commits("undisturbed") == STEPS
    assert cluster.file("undisturbed", LEDGER) == first_ledger
    assert_nothing_was_sent_out(cluster, "undisturbed-head", "undisturbed-worker")


@pytest.mark.release
def test_a_run_that_fails_says_why_raises_an_alert_and_ends_its_workers(cluster: Cluster, prometheus: Api) -> None:
    cluster.run("kubectl -n zoray wait --for=condition=failed job/refused --timeout=3m")
    (head,) = cluster.get("pods -l job-name=refused")["items"]
    assert head["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"] == 5
    assert "chown" in cluster.run("kubectl -n zoray logs job/refused")
    wait_for(lambda: workers(cluster, "refused") == 0, "the workers' end")
    upload = cluster.attempt("zoray upload run.yaml --storage-claim=roots")
    assert upload.returncode == 5 and "chown" in upload.stderr
    with cluster.network():
        firing = prometheus.now('ALERTS{alertname="ZorayRunFailed",alertstate="firing"}')
    assert [labels["run"] for labels, _ in firing] == ["refused"]
