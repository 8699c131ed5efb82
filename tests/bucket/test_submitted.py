"""A run in a bucket on a cluster, and a user who has only the bucket once it is submitted."""

import json
import re
from urllib.request import Request, urlopen

import pytest

from tests.support.ray_nodes import ENDLESS, TIMEOUT, free_port, until
from tests.support.ray_nodes import cluster as cluster
from tests.support.ray_nodes import model as model
from zoray.run.folder import RunFolder

pytestmark = pytest.mark.slow


def complete(port):
    body = json.dumps({"model": "far", "prompt": "the", "max_tokens": 2}).encode()
    request = Request(f"http://127.0.0.1:{port}/v1/completions", body, {"Authorization": "Bearer own"})
    with urlopen(request, timeout=TIMEOUT) as reply:
        return json.load(reply)


@pytest.mark.release
def test_a_submitted_run_is_scaled_watched_served_and_stopped_through_its_bucket(cluster, runs):
    cluster.start_head(jobs=True, **{"num-cpus": "2"})
    del cluster.env["RAY_ADDRESS"]
    cluster.hold(ENDLESS)
    address = f"{runs}/far"
    keys = (f"output_dir={runs}", "run_name=far", "max_steps=100000")
    cluster.run("submit", "run.yaml", *keys, "--address", cluster.http)
    (cluster.folder / "train.jsonl").unlink()
    watch = cluster.start("watch", address)
    cluster.run("scale", address, "2")
    until(lambda: any(row["replicas"] == 2 for row in RunFolder(address).scan("steps")), "a step of two replicas")

    port = free_port()
    cluster.env["ZORAY_API_KEY"] = "own"
    serve = cluster.start("serve", address, f"--port={port}")
    until(lambda: serve.poll() is not None or f":{port}" in cluster.output("serve"), "the server")
    assert serve.poll() is None, cluster.output("serve")
    version = complete(port)["model"]
    assert re.fullmatch(r"far@[1-9]\d*", version)
    until(lambda: complete(port)["model"] != version, "newer weights")

    cluster.run("stop", address)
    assert watch.wait(TIMEOUT) == 0 and "stopped" in cluster.output("watch")
    steps = RunFolder(address).read_state()["step"]
    until(lambda: complete(port)["model"] == f"far@{steps}", "the last weights")
    assert not (cluster.folder / "runs").exists()
