"""How soon a plain run works on real pods: after `kubectl apply`, `kubectl scale`, and the deletion of its head.

    python -m benchmarks.elasticity.kubernetes
    python -m benchmarks.elasticity.kubernetes bucket    # without a volume: after the deletion of all pods

It starts the node of tests/kubernetes, so it needs what `make kubernetes` does. The node has the image already.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

from benchmarks.support.figures import Figure, record, repeated
from tests.kubernetes.bucket import bucket_beside
from tests.kubernetes.cluster import Cluster, obstacle, running_cluster, wait_for

REPEATS = 3
_POLL_SECONDS = 0.25


def time_apply(cluster: Cluster, run: str) -> float:
    """Seconds until a new run has a commit."""
    objects = cluster.render(f"run.yaml run_name={run} --plain")
    began = time.monotonic()
    cluster.apply(*objects)
    wait_for(lambda: cluster.commits(run), "the first commit", _POLL_SECONDS)
    return time.monotonic() - began


def time_scale(cluster: Cluster, run: str) -> tuple[float, float]:
    """Seconds, and CPU seconds of its pod, until a second replica has run a pass. The first goes on at full speed."""

    def step_of_second() -> int:
        replicas = (cluster.status(run) or {}).get("replicas", ())
        return next((replica["step"] for replica in replicas[1:] if replica["state"] == "active"), 0)

    began = time.monotonic()
    cluster.run(f"kubectl -n zoray scale deployment/{run}-workers --replicas=2")
    joined = wait_for(step_of_second, "a second replica", _POLL_SECONDS)
    wait_for(lambda: step_of_second() > joined, "its first pass", _POLL_SECONDS)
    seconds = time.monotonic() - began
    pod = cluster.status(run)["replicas"][1]["host"]
    nanoseconds = int(cluster.run(f"kubectl -n zoray exec {pod} -- cat /sys/fs/cgroup/cpuacct/cpuacct.usage"))
    cluster.run(f"kubectl -n zoray scale deployment/{run}-workers --replicas=1")
    wait_for(lambda: (cluster.status(run) or {}).get("target") == 1, "one replica")
    return seconds, nanoseconds / 1e9


def time_new_head(cluster: Cluster, run: str) -> float:
    """Seconds until the next head has a commit. Kubernetes waits 10 s before it replaces a Job's first pod."""
    began = time.monotonic()
    cluster.run(f"kubectl -n zoray delete pod -l job-name={run}")
    before = cluster.commits(run)
    wait_for(lambda: cluster.commits(run) > before, "the next commit", _POLL_SECONDS)
    return time.monotonic() - began


def measure(cluster: Cluster) -> list[list[float]]:
    """For each of several runs, one after the other, the seconds of each figure."""
    cluster.write_run(method="curvature", max_steps=100_000)
    cluster.run("zoray upload run.yaml")
    times = []
    for repeat in range(REPEATS):
        run = f"timed-{repeat}"
        times.append([time_apply(cluster, run), *time_scale(cluster, run), time_new_head(cluster, run)])
        print(", ".join(f"{seconds:.1f} s" for seconds in times[-1]), flush=True)
        cluster.run(f"kubectl -n zoray delete job/{run} deployment/{run}-workers --cascade=foreground")
    return times


def measure_with_bucket(cluster: Cluster) -> list[list[float]]:
    """For each of two runs, the seconds from the deletion of all its pods to the next commit."""
    times = []
    with bucket_beside(cluster) as bucket:
        cluster.write_run(method="curvature", max_steps=100_000, output_dir=bucket.runs)
        cluster.run("zoray upload run.yaml")
        for run in ("timed-0", "timed-1"):
            bucket.commits.clear()
            cluster.apply(*bucket.render(f"run.yaml run_name={run} --plain"))
            wait_for(lambda: len(bucket.commits) > 1, "two commits", _POLL_SECONDS)
            times.append([bucket.delete_all_pods(run)])
            cluster.run(f"kubectl -n zoray delete job/{run} deployment/{run}-workers --cascade=foreground")
    return times


def main() -> None:
    """Measure, and record the figures."""
    if reason := obstacle():
        sys.exit(reason)
    with_bucket = sys.argv[1:] == ["bucket"]
    with tempfile.TemporaryDirectory() as laptop, running_cluster(Path(laptop)) as cluster:
        times = measure_with_bucket(cluster) if with_bucket else measure(cluster)
    keys = ["all-pods"] if with_bucket else ["apply", "scale", "scale-cpu", "head"]
    columns = zip(*times, strict=True)
    record(__file__, [Figure(key, **repeated(seconds)) for key, seconds in zip(keys, columns, strict=True)])


if __name__ == "__main__":
    main()
