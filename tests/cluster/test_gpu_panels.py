"""On a cluster with a token, Ray's measurements of a GPU reach Grafana's panels through the run and Prometheus."""

from urllib.parse import urlsplit

import psutil
import pytest

from benchmarks.support.dashboards import expand, panels
from tests.support import imitated_gpus, measured_gpu, prometheus
from tests.support.ray_nodes import until
from tests.support.replays import ADAMW, write

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

EXPECTED = {"GPU utilization by host": measured_gpu.UTILIZATION, "GPU memory by host": measured_gpu.BYTES}


def test_the_gpu_panels_have_data_and_the_coordinator_has_the_priority_of_its_job(cluster, tmp_path):
    cluster.env.pop("CUDA_VISIBLE_DEVICES", None)
    cluster.env |= imitated_gpus.environment() | {"RAY_worker_niceness": "15"}  # Ray's default
    measured_gpu.prepare(cluster.folder)
    cluster.hold(1)
    cluster.start_head(jobs=True, **{"num-cpus": "2", "num-gpus": "1"})
    path = write(tmp_path / "run", ADAMW, longest=4)
    job = cluster.start("train", str(path), "gpus_per_replica=1", "replicas=1", "output_dir=runs", "run_name=a")
    until(lambda: cluster.steps("a") or job.poll() is not None, "a step")
    assert job.poll() is None, cluster.output("train")
    state = cluster.state("a")
    assert psutil.Process(state["pid"]).nice() == psutil.Process(job.pid).nice()

    entry = {"job_name": "zoray", "static_configs": [{"targets": [urlsplit(state["metrics_url"]).netloc]}]}
    queries = {panel.title: expand(panel.queries[0], "a", "5m") for panel in panels() if panel.title in EXPECTED}
    with prometheus.scraping(cluster.folder, [entry]) as api:
        until(lambda: all(map(api.now, queries.values())), "the panels' data")
        shown = {title: [value for _, ((_, value),) in api.now(query)] for title, query in queries.items()}
    assert shown == {title: [pytest.approx(value)] for title, value in EXPECTED.items()}
