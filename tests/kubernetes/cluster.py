"""A real Kubernetes cluster of one node, and a user's laptop beside it. A benchmark uses it too."""

from __future__ import annotations

import ctypes
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any
from urllib.request import ProxyHandler, build_opener

import yaml

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
WORK = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "zoray-tests", "node")
IMAGE = "localhost/zoray:test"
TIMEOUT = 240.0


def obstacle() -> str:
    """Why this machine cannot run the node; empty if it can."""
    return subprocess.run([HERE / "node.sh", "check"], capture_output=True, text=True).stdout.strip()


def wait_for[T](condition: Callable[[], T], what: str, interval: float = 0.5, timeout: float = TIMEOUT) -> T:
    """The first true result of `condition`."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {timeout:g} s for {what}"
        time.sleep(interval)
    return result


@contextmanager
def running_cluster(laptop: Path) -> Iterator[Cluster]:
    """A new node with the image of this checkout and with k8s/base/cluster, whose namespace enforces `restricted`."""
    subprocess.run([HERE / "prepare.sh"], check=True)
    node = HERE / "node.sh"
    subprocess.run([node, "down", WORK], check=True)  # that of a test that was killed
    try:
        subprocess.run([node, "up", WORK], check=True)
        subprocess.run([node, "load", WORK, WORK / "zoray.tar"], check=True)
        cluster = Cluster(laptop)
        cluster.set_up()
        yield cluster
    finally:
        subprocess.run([node, "down", WORK], check=True)


class Cluster:
    """Commands run in the folder `laptop`, as a user types them."""

    volume = WORK / "state" / "volumes" / "zoray"

    def __init__(self, laptop: Path) -> None:
        self.laptop = laptop
        self.is_broken = False
        path = f"{WORK / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        kubeconfig = str(WORK / "state" / "kubeconfig")  # never a context of whoever runs the tests
        self.environment = {**os.environ, "PATH": path, "KUBECONFIG": kubeconfig, "ZORAY_IMAGE": IMAGE}

    def set_up(self) -> None:
        self.add_volume("zoray", owner=1000)
        shutil.copy(HERE / "sitecustomize.py", self.volume)
        self.run(f"kubectl apply -k {ROOT / 'k8s' / 'base' / 'cluster'}")
        self.run("kubectl label --overwrite namespace zoray pod-security.kubernetes.io/enforce=restricted")

    def add_volume(self, claim: str, owner: int) -> None:
        """A volume for a claim. Like NFS, it ignores fsGroup."""
        folder = self.volume.with_name(claim)
        folder.mkdir(parents=True)
        os.chown(folder, owner, owner)
        spec = {
            "accessModes": ["ReadWriteMany"],
            "capacity": {"storage": "200Gi"},
            "hostPath": {"path": str(folder)},
            "claimRef": {"namespace": "zoray", "name": claim},
        }
        self.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": claim}, "spec": spec})

    def write_run(self, **keys: Any) -> None:
        """Put run.yaml on the laptop, with the tests' tiny model and Python's reference as its data."""
        shutil.copytree(ROOT / "tests" / "model", self.laptop / "base", dirs_exist_ok=True)
        rows = [json.dumps({"text": text[:400]}) + "\n" for text in topics.values()]
        (self.laptop / "train.jsonl").write_text("".join(rows[8:]))
        (self.laptop / "held-out.jsonl").write_text("".join(rows[:8]))
        task = {"kind": "causal_lm", "train": "train.jsonl", "eval": "held-out.jsonl", "max_length": 32}
        config = {"model": "base", "task": task, "trainable": "full", "replicas": 1, **keys}
        (self.laptop / "run.yaml").write_text(yaml.safe_dump(config))

    def attempt(self, command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a line of shell that may fail."""
        options = {"cwd": self.laptop, "env": self.environment, "timeout": TIMEOUT, "text": True}
        return subprocess.run(command, shell=True, input=stdin, capture_output=True, **options)

    def run(self, command: str, stdin: str = "") -> str:
        """The output of a line of shell that must succeed."""
        result = self.attempt(command, stdin)
        assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
        return result.stdout

    def render(self, arguments: str, folder: Path = Path()) -> list[Any]:
        """The objects of `zoray render`, with requests of CPU and disk so small that several pods fit on the node."""
        objects = list(yaml.safe_load_all(self.run(f"cd {folder} && zoray render {arguments}")))
        _shrink(objects)
        return objects

    def apply(self, *objects: Any) -> str:
        """Apply objects. A warning, as of a pod below the level `restricted`, is an error."""
        manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        return self.run("kubectl apply --warnings-as-errors -f -", manifest)

    def get(self, what: str, namespace: str = "zoray") -> Any:
        return json.loads(self.run(f"kubectl -n {namespace} get {what} -o json"))

    def pods(self, run: str, component: str) -> list[Any]:
        """The pods of a plain run's "head" or "worker" that run and are not being deleted."""
        pods = self.get(f"pods -l app.kubernetes.io/instance={run},app.kubernetes.io/component={component}")["items"]
        return [
            pod for pod in pods if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]
        ]

    def file(self, run: str, name: str) -> bytes:
        """A file in a run's folder; empty if it is missing."""
        try:
            return (self.volume / "runs" / run / name).read_bytes()
        except FileNotFoundError:
            return b""

    def commits(self, run: str) -> int:
        """How many steps a run has reported."""
        return self.file(run, "metrics/steps.jsonl").count(b"\n")

    def passes(self, run: str) -> int:
        """The passes of the last step that a run has reported; 0 before its first."""
        *rows, _ = self.file(run, "metrics/steps.jsonl").split(b"\n")  # the last may be half written
        return json.loads(rows[-1])["passes"] if rows else 0

    def status(self, run: str) -> Any:
        """What the run's coordinator replies at /status; None if there is none."""
        try:
            state = json.loads(self.file(run, "state.json"))
            url = state["metrics_url"].replace("/metrics", f"/{state['page_token']}/status")
            with self.network(), build_opener(ProxyHandler({})).open(url, timeout=5) as reply:
                return json.load(reply)
        except (OSError, ValueError, KeyError):
            return None

    def working_pods(self, run: str) -> set[str]:
        """The pods whose replicas are active and have taken part in one of the last steps."""
        replicas = (self.status(run) or {}).get("replicas", ())
        return {replica["host"] for replica in replicas if replica["state"] == "active" and replica["lag"] <= 1}

    @contextmanager
    def network(self) -> Iterator[None]:
        """During a block, this thread is in the node's network, where it reaches the pods."""
        node = (WORK / "state" / "pid").read_text().strip()
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{node}/ns/net") as other:
            _enter_namespace(other.fileno())
            try:
                yield
            finally:
                _enter_namespace(own.fileno())

    def describe(self) -> str:
        """The pods, their last lines and the last events, for the report of a failure."""
        logs = "logs -l app.kubernetes.io/part-of=zoray --prefix --tail=40 --max-log-requests=20"
        commands = ("get pods -A -o wide", f"-n zoray {logs}", "-n zoray events | tail -20")
        return "\n".join(self.attempt(f"kubectl {command}").stdout for command in commands)


def _enter_namespace(descriptor: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
        raise RuntimeError(f"setns: {os.strerror(ctypes.get_errno())}")


def _shrink(part: Any) -> None:
    if isinstance(part, dict):
        if "cpu" in part.get("requests", ()):
            part["requests"]["cpu"] = "200m"
        if "ephemeral-storage" in part.get("requests", ()):
            part["requests"]["ephemeral-storage"] = "100Mi"
        part = list(part.values())
    if isinstance(part, list):
        for child in part:
            _shrink(child)


def assert_nothing_was_sent_out(cluster: Cluster, *pods: str) -> None:
    """The pods have no route out, and the kernel counts each attempt."""
    for pod in pods:
        names, values = cluster.run(f"kubectl -n zoray exec {pod} -- grep ^Ip: /proc/net/snmp").splitlines()
        assert dict(zip(names.split(), values.split(), strict=True))["OutNoRoutes"] == "0", pod
    asked = set(re.findall(r'"(?:A|AAAA) IN (\S+)', (WORK / "state" / "coredns.log").read_text()))
    # All tests share the node's DNS, so its log has the heads of all their runs.
    heads = ("tickets-", "first-", "refused-", "undisturbed-")
    assert asked and all(name.startswith(heads) for name in asked), asked
