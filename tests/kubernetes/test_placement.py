"""Where pods go on a cluster like a provider's: beside GPU nodes with a taint, and in two zones."""

from __future__ import annotations

import secrets
from typing import Any

import pytest

from tests.kubernetes.cluster import Cluster, wait_for
from tests.kubernetes.kuberay import pod_of

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module", autouse=True)
def _uploaded(node: Cluster) -> None:
    node.write_run(method="curvature", max_steps=2)
    node.run("zoray upload run.yaml")


def test_only_a_head_that_may_goes_to_a_gpu_node(cluster: Cluster) -> None:
    def scheduling(name: str, options: str) -> Any:
        *_, job = cluster.render(f"run.yaml run_name={name} gpus_per_replica=1 --memory=2Gi {options}")
        cluster.apply(pod_of(job, "head", "unused", "--head"))  # without its ConfigMap, it does not start
        conditions = wait_for(lambda: cluster.get(f"pod/{name}-head")["status"].get("conditions"), "the scheduler")
        cluster.run(f"kubectl -n zoray delete pod/{name}-head --grace-period=1 --wait=false")
        return next(condition for condition in conditions if condition["type"] == "PodScheduled")

    cluster.run("kubectl taint node/node nvidia.com/gpu=present:NoSchedule")  # as GKE does
    try:
        assert "taint" in scheduling("first-apart", "")["message"]
        assert scheduling("first-beside", "--head-on-gpu-nodes")["status"] == "True"
    finally:
        cluster.run("kubectl taint node/node nvidia.com/gpu-")


def test_two_pods_in_two_zones_train(cluster: Cluster) -> None:
    run = "first-zones"
    *others, job = cluster.render(f"run.yaml run_name={run} memory.kind=pipeline memory.shards=2 --pods-per-replica=2")
    token = secrets.token_hex()
    cluster.apply(*others, pod_of(job, "head", token, "--head"))
    cluster.run(f"kubectl -n zoray wait --for=condition=Ready pod/{run}-head --timeout=3m")
    gcs = cluster.get(f"pod/{run}-head")["status"]["podIP"] + ":6379"
    for zone in ("east", "west"):
        worker = pod_of(job, "worker", token, f"--address={gcs}", suffix=f"-{zone}")
        worker["metadata"]["labels"]["topology.kubernetes.io/zone"] = zone  # as Kubernetes 1.35 does
        cluster.apply(worker)
    cluster.run(f"kubectl -n zoray wait --for=condition=Ready pods -l ray.io/cluster={run} --timeout=3m")
    said = cluster.run(f"kubectl -n zoray exec {run}-head -- env RAY_ADDRESS={gcs} {job['spec']['entrypoint']} 2>&1")
    print(said)
    assert cluster.commits(run) == 2 and "spans east and west" in said
    assert "/usr/local/nvidia/bin" in cluster.run(f"kubectl -n zoray exec {run}-worker-east -- printenv PATH")
    cluster.run(f"kubectl -n zoray delete pods -l ray.io/cluster={run} --grace-period=1")
