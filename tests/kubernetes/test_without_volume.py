"""A run on real pods that share nothing but a bucket. The tests are the steps of one story."""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Iterator
from typing import Any

import pytest

from tests.kubernetes.bucket import Bucket, bucket_beside
from tests.kubernetes.cluster import Cluster, assert_nothing_was_sent_out, wait_for
from tests.kubernetes.kuberay import pod_of

RUN = "first-in-bucket"
REWARD = "def length(completions, **columns):\n    return [float(len(text)) for text in completions]\n"

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def bucket(node: Cluster) -> Iterator[Bucket]:
    with bucket_beside(node) as bucket:
        yield bucket


def status(cluster: Cluster, bucket: Bucket) -> Any:
    return json.loads(cluster.run(f"zoray status {bucket.runs}/{RUN} --json"))


def test_a_run_starts_without_a_volume_and_the_laptop_sees_it(cluster: Cluster, bucket: Bucket) -> None:
    (cluster.laptop / "mine.py").write_text(REWARD)
    task = {"kind": "reward", "train": "train.jsonl", "prompt": "{text}", "reward": "mine:length"}
    task |= {"max_new_tokens": 2, "max_length": 250}
    keys = {"method": "evolution", "directions": 2, "per_direction_batch_size": 2, "lr_scheduler_type": "constant"}
    cluster.write_run(task=task, max_steps=100_000, output_dir=bucket.runs, **keys)
    cluster.run("zoray upload run.yaml")
    objects = bucket.render(f"run.yaml run_name={RUN} --plain")
    assert "persistentVolumeClaim" not in json.dumps(objects)
    cluster.apply(*objects)
    wait_for(lambda: len(bucket.commits) > 1, "two commits")
    assert status(cluster, bucket)["state"] == "running"
    shared = cluster.get(f"secret/{RUN}-pods")["data"]
    cluster.apply(*objects)
    assert cluster.get(f"secret/{RUN}-pods")["data"] == shared and shared.keys() == {"token", "job"}


@pytest.mark.parametrize("options", ["", "--force --grace-period=0"])
def test_it_goes_on_when_all_pods_are_deleted_at_once(cluster: Cluster, bucket: Bucket, options: str) -> None:
    if options:  # as on a node that vanishes, it cannot give its lock back
        freeze = "import psutil\nfor process in psutil.Process(1).children(recursive=True): process.suspend()"
        cluster.run(f"kubectl -n zoray exec -i job/{RUN} -- python -", freeze)
    print(f"{bucket.delete_all_pods(RUN, options):.0f} s to the next commit")
    assert_nothing_was_sent_out(cluster, f"job/{RUN}", f"deployment/{RUN}-workers")


def test_a_guests_pod_joins(cluster: Cluster, bucket: Bucket) -> None:
    refused = cluster.attempt(f"zoray join {bucket.runs}/{RUN}")
    pin = re.findall(r"--pin (\w+)", refused.stderr)[0]
    cluster.apply(*bucket.render(f"{bucket.runs}/{RUN} --guest cloud --pin {pin} --memory 2Gi"))
    logs = f"kubectl -n zoray logs job/{RUN}"
    wait_for(lambda: re.search(r"replica cloud/r\d+ joins", cluster.run(logs)), "the guest's replica")


def test_it_is_stopped_and_another_cluster_takes_it_to_the_undisturbed_ledger(cluster: Cluster, bucket: Bucket) -> None:
    cluster.run(f"zoray stop {bucket.runs}/{RUN}")
    cluster.run(f"kubectl -n zoray wait --for=condition=complete job/{RUN} --timeout=3m")
    cluster.run(f"kubectl -n zoray wait --for=condition=complete job/guest-cloud-{RUN[:14]} --timeout=3m")
    assert status(cluster, bucket)["step"] == len(bucket.commits)  # no step was lost, or made twice
    steps = len(bucket.commits) + 3
    bucket.pause = 0.0

    config_map, policy, job = bucket.render(f"run.yaml run_name=undisturbed-too max_steps={steps}")
    token = secrets.token_hex()
    head = "pod/undisturbed-too-head"
    cluster.apply(config_map, policy, pod_of(job, "head", token, "--head"))
    cluster.run(f"kubectl -n zoray wait --for=condition=Ready {head} --timeout=3m")
    gcs = cluster.get(head)["status"]["podIP"] + ":6379"
    cluster.apply(pod_of(job, "worker", token, f"--address={gcs}"))
    for command in (f"zoray resume {bucket.runs}/{RUN} max_steps={steps}", job["spec"]["entrypoint"]):
        cluster.run(f"kubectl -n zoray exec {head} -- env RAY_ADDRESS={gcs} {command}")
    logs = [cluster.run(f"zoray ledger {bucket.runs}/{name} --json") for name in (RUN, "undisturbed-too")]
    disturbed, undisturbed = ([json.loads(line) for line in log.splitlines()] for log in logs)
    assert len(disturbed) == steps and disturbed[-1]["hash"] == undisturbed[-1]["hash"]
    assert any(commit["norm"] for commit in disturbed)
