"""The memory of a RayJob's head on a real pod, with the limit that `zoray render` gives it.

    python -m benchmarks.size.head_pod [CASE ...]

It starts the node of tests/kubernetes, so it needs what `make kubernetes` does, and 6 GB more. That node's image has
torch for CPUs, so PyPI's torch for CUDA and the extras go onto the volume, which is first on the pods' path. There
is no operator: the script makes the pods, with Ray's autoscaler in the head, and submits the job.

A figure is the peak of a container's cgroup without its page cache, which is what Ray's own memory monitor counts.

| case | the head |
|---|---|
| example | trains three steps of the README's example on two pods. It then scales, and exports beside the run |
| large | checks a model with the sizes of Llama-3-8B, and waits for workers |
| tracker, own-code | trains the tiny model with TensorBoard, or with an optimizer whose module imports torch |
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from benchmarks.support.common import MODEL, ROOT
from benchmarks.support.figures import Figure, record
from launch.kubernetes.templates import amount
from tests.kubernetes.cluster import WORK, Cluster, obstacle, running_cluster, wait_for
from tests.kubernetes.kuberay import RAY_CLUSTERS, head_with_autoscaler, pod_of
from tests.support.large_model import LLAMA_8B, write_llama_8b

_MIB = 2**20
_SAMPLE_SECONDS = 0.1
_START_TIMEOUT = 600.0

_OPTIMIZER = """
import torch
from zoray import SlopeOptimizer

class Sign(SlopeOptimizer):
    def direction(self, gradient, moments, count):
        return torch.sign(gradient)
"""

_OTHER_CASES = {
    "large": "run.yaml model=llama-8b gpus_per_replica=1",
    "tracker": "tiny.yaml optimizer=adamw report_to=tensorboard",
    "own-code": "tiny.yaml optimizer=parts:Sign",
}
"""The arguments of `zoray render` for each case but the README's example."""


def add_default_packages(cluster: Cluster) -> None:
    """Link into the volume what the default image has, and the node's lacks. The first call downloads it."""
    torch = version("torch").partition("+")[0]
    packages = WORK / f"torch-{torch}-for-cuda"
    if not (packages / "installed").exists():
        wanted = [f"torch==={torch}", "deepspeed", "tensorboard"]  # with ==, a build for CPUs would match too
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", f"--target={packages}"]
        subprocess.run([*pip, f"--constraint={ROOT / 'constraints.txt'}", *wanted], check=True)
        (packages / "installed").touch()
    shutil.copytree(packages, cluster.volume, copy_function=os.link, dirs_exist_ok=True)


def upload_inputs(cluster: Cluster) -> None:
    """Put the inputs of all cases on the volume. The pods cannot reach the hub."""
    from huggingface_hub import snapshot_download

    model = cluster.laptop / "smol"
    shutil.copytree(snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors"]), model)
    settings = write_llama_8b(cluster.laptop, tokenizer=model) / "config.json"
    settings.write_text(json.dumps(LLAMA_8B | {"architectures": ["LlamaForCausalLM"]}))
    shutil.copytree(ROOT / "tests" / "model", cluster.laptop / "tiny")
    (cluster.laptop / "parts.py").write_text(_OPTIMIZER)
    task = {"kind": "causal_lm", "train": "train.jsonl"}
    tiny = {"model": "tiny", "task": task, "learning_rate": 1e-4, "replicas": 1, "max_steps": 13}
    (cluster.laptop / "tiny.yaml").write_text(json.dumps(tiny))
    cluster.run("zoray init zero3 && zoray upload run.yaml model=smol --also llama-8b --also tiny --also parts.py")
    (cluster.volume / "slow").touch()  # no run ends


class Head:
    """The head's pod of a RayJob, on which the job has been submitted as the operator would.

    Attributes:
        peaks: The most bytes of each container so far, by its id.
    """

    def __init__(self, cluster: Cluster, name: str, arguments: str) -> None:
        self.cluster = cluster
        self.name = name
        self.token = secrets.token_hex()
        self.peaks: Counter[str] = Counter()
        *others, self.job = cluster.render(f"{arguments} run_name={name}")
        cluster.apply(*others, *head_with_autoscaler(self.job, self.token))

    @property
    def pod(self) -> Any:
        """Return the pod as it is now."""
        return self.cluster.get(f"pod/{self.name}-head")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Submit the job, and sample the memory during the block. Then delete the run's pods."""
        ended = threading.Event()
        threading.Thread(target=self._sample, args=(self.pod["metadata"]["uid"], ended), daemon=True).start()
        try:
            self.cluster.run(f"kubectl -n zoray wait --for=condition=Ready pod/{self.name}-head --timeout=3m")
            self.ask(
                "", {"submission_id": self.name} | {key: self.job["spec"][key] for key in ("entrypoint", "metadata")}
            )
            yield
        finally:
            ended.set()
        self.cluster.run(f"kubectl -n zoray delete pods -l ray.io/cluster={self.name} --grace-period=1")

    def ask(self, path: str, body: Any = None) -> Any:
        """Return a reply of Ray's job server."""
        url = f"http://{self.pod['status']['podIP']}:8265/api/jobs/{path}"
        request = Request(url, body and json.dumps(body).encode(), {"Authorization": f"Bearer {self.token}"})
        with self.cluster.network(), build_opener(ProxyHandler({})).open(request, timeout=120) as reply:
            return json.load(reply)

    def zoray(self, arguments: str) -> None:
        """Run a command on the laptop, with this head as its address."""
        address = f"{self.pod['status']['podIP']}:8265"
        with self.cluster.network():
            print(self.cluster.run(f"RAY_AUTH_TOKEN={self.token} zoray {arguments} --address {address} 2>&1"))

    def wait_for_line(self, text: str) -> None:
        """Wait until the job has printed a text."""

        def is_printed() -> bool:
            log = self.ask(f"{self.name}/logs")["logs"]
            assert self.ask(self.name)["status"] in ("PENDING", "RUNNING"), log
            return text in log

        try:
            wait_for(is_printed, repr(text), 2, _START_TIMEOUT)
        finally:
            print(self.ask(f"{self.name}/logs")["logs"], flush=True)

    def train(self, pods: int, steps: int) -> None:
        """Add worker pods, and wait for a number of steps."""
        gcs = f"--address={self.pod['status']['podIP']}:6379"
        self.cluster.apply(*(pod_of(self.job, "worker", self.token, gcs, suffix=f"-{pod}") for pod in range(pods)))
        self.wait_for_line("joins")
        for step in range(1, steps + 1):
            wait_for(lambda step=step: self.cluster.commits(self.name) >= step, f"step {step}")

    def figure(self, key: str) -> Figure:
        """Return the peaks of both containers since the last figure, and the limit of Ray's."""
        pod = self.pod
        peaks = {}
        for status in pod["status"]["containerStatuses"]:
            assert "running" in status["state"], status
            peaks[status["name"]] = self.peaks.pop(status["containerID"].rpartition("/")[2]) / _MIB
        limit = amount(pod["spec"]["containers"][0]["resources"]["limits"]["memory"]) / _MIB
        print(f"{key}: {peaks}", flush=True)
        return Figure(key, mib=peaks["ray-head"], limit_mib=limit, autoscaler_mib=peaks["autoscaler"])

    def _sample(self, uid: str, ended: threading.Event) -> None:
        (node,) = (line for line in (WORK / "state" / "cgroups").read_text().split() if "/memory/" in line)
        while not ended.wait(_SAMPLE_SECONDS):
            for cgroup in Path(node).glob(f"kubepods/burstable/pod{uid}/*/"):
                with suppress(OSError):  # the container has ended
                    sizes = dict(map(str.split, (cgroup / "memory.stat").read_text().splitlines()))
                    cache = int(sizes["active_file"]) + int(sizes["inactive_file"])
                    used = int((cgroup / "memory.usage_in_bytes").read_text()) - cache
                    self.peaks[cgroup.name] = max(self.peaks[cgroup.name], used)


def measure_example(cluster: Cluster) -> list[Figure]:
    """Run the commands of the README."""
    head = Head(cluster, "first", "run.yaml model=smol max_steps=4 --pods-per-replica 2")
    with head.running():
        head.train(pods=2, steps=3)
        figures = [head.figure("example")]
        head.zoray("scale first 4")
        wait_for(
            lambda: cluster.get("raycluster/first")["spec"]["workerGroupSpecs"][0]["replicas"] == 8, "the autoscaler"
        )
        head.zoray("status first")
        head.zoray("export first --adapter --to adapter")
        head.wait_for_line("joins")  # the job still runs
        return [*figures, head.figure("export")]


def measure_other(cluster: Cluster, case: str) -> list[Figure]:
    """Start the run of a case. The node has no GPU for the large one."""
    head = Head(cluster, case, _OTHER_CASES[case])
    with head.running():
        if case == "large":
            head.wait_for_line("waiting for a machine")
        else:
            head.train(pods=1, steps=12)  # trackers get every tenth step
            assert "gets no more values" not in head.ask(f"{case}/logs")["logs"]
        return [head.figure(case)]


def main() -> None:
    """Measure, and record the figures."""
    cases = sys.argv[1:] or ["example", *_OTHER_CASES]
    if unknown := set(cases) - {"example", *_OTHER_CASES}:
        sys.exit(f"There is no case {min(unknown)}.")
    if reason := obstacle():
        sys.exit(reason)
    with tempfile.TemporaryDirectory() as laptop, running_cluster(Path(laptop)) as cluster:
        add_default_packages(cluster)
        upload_inputs(cluster)
        cluster.apply(RAY_CLUSTERS)
        for case in cases:
            record(__file__, measure_example(cluster) if case == "example" else measure_other(cluster, case))


if __name__ == "__main__":
    main()
