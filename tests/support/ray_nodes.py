"""A Ray cluster of several nodes on this machine, and the commands of a user who works on it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import psutil
import pytest
import yaml

from actors.metrics.status import ReplicaStatus, RunStatus
from launch.control import Run
from launch.jobs.job_client import JobServer
from tests.support import hold
from tests.support.commands import TOKEN, ZORAY
from tests.support.paths import ROOT
from tests.support.ports import free_ports
from tests.support.tiny_models import SENTENCES, make_model
from zoray.run.folder import RunFolder

TIMEOUT = 240.0
"""Seconds in which anything a test waits for must happen, however busy the machine is."""

ENDLESS = 100_000
"""Steps of a run that only its test ends."""

_NODE_STARTS = 3
"""A raylet aborts if its agents take long to start, as they may on a busy machine."""

SLOW = """
import os, time

def likelihood(outputs, batch):
    "Mean log-likelihood of the most likely tokens; in a run that is held, it lasts so that faults strike in it."
    time.sleep(0.5 if os.path.exists(os.environ["ZORAY_TEST_HOLD"]) else 0)
    return outputs.log_softmax(-1).amax(-1).mean(1)
"""

LEAN_RAY = """
from actors.cluster.ray_private import without_monitors
from launch.kubernetes.lean_ray import main

with without_monitors():
    main()
"""
"""The command `ray` for nodes without a job server or an autoscaler. They start with less CPU time."""

PLAIN_RAY = """
from actors.cluster.ray_private import without_client_server
from ray.scripts.scripts import main

with without_client_server():  # on a busy machine it times out, and takes the head along
    main()
"""
"""The command `ray` for all other nodes."""


def until(happened: Callable[[], Any], what: str) -> None:
    """Wait until something is true."""
    deadline = time.monotonic() + TIMEOUT
    while not happened():
        assert time.monotonic() < deadline, f"not within {TIMEOUT:g} s: {what}"
        time.sleep(0.1)


class Cluster:
    """Ray nodes that a test starts, kills and shuts down; their runs are in `folder/runs`.

    Attributes:
        http: address of its job server.
        whole_nodes: whether nodes start with all of Ray's processes, such as the monitor of logs.
    """

    def __init__(self, folder: Path, model: Path) -> None:
        self.folder = folder
        self.model = model
        self._hold = folder / "hold"
        self.whole_nodes = False
        self.zoray = list(ZORAY)
        (folder / "slow_objective.py").write_text(SLOW)
        (folder / "train.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in SENTENCES * 9))
        task = {"kind": "causal_lm", "train": "train.jsonl", "max_length": 16}
        keys = {
            "model": str(model),
            "task": task,
            "max_steps": 60,
            "directions": 3,
            "replicas": 1,
            "method": "mezo",
            "learning_rate": 1e-3,
            "objective": "slow_objective:likelihood",
        }
        (folder / "run.yaml").write_text(yaml.safe_dump(keys))
        kept = {key: value for key, value in os.environ.items() if not key.startswith("RAY_")}
        self._ray = tempfile.TemporaryDirectory(prefix="zoray-")  # a short path, for Ray's sockets
        self.env = {
            **kept,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), str(folder), os.environ.get("PYTHONPATH")])),
            "OMP_NUM_THREADS": "1",
            "RAY_TMPDIR": self._ray.name,
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_worker_niceness": "0",
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": TOKEN,
            **hold.environment(self._hold),
        }
        self._processes: list[subprocess.Popen[bytes]] = []

    def start_head(self, jobs: bool = False, **options: str) -> subprocess.Popen[bytes]:
        """Start the head, with the job server if `jobs`; `options` as in KubeRay's `rayStartParams`."""
        names = ("port", "dashboard-port", "dashboard-agent-listen-port", "ray-client-server-port")
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.http = f"127.0.0.1:{ports['dashboard-port']}"
        self.env.pop("RAY_ADDRESS", None)
        settings = {**ports, "include-dashboard": jobs, **options}
        head = self._node("--head", **settings)
        # With `auto`, Ray may choose another of the clusters on this machine.
        self._gcs = f"127.0.0.1:{settings['port']}"
        if jobs:
            until(self._answers, "the job server")
        self.env["RAY_ADDRESS"] = self._gcs
        return head

    def add(self, **options: str) -> subprocess.Popen[bytes]:
        """Start a node with room for one replica."""
        return self._node(f"--address={self._gcs}", **{"num-cpus": "1", **options})

    def kill(self, node: subprocess.Popen[bytes]) -> None:
        """Kill all processes of a node, as the loss of its machine does."""
        processes = [psutil.Process(node.pid), *psutil.Process(node.pid).children(recursive=True)]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        node.wait()

    @contextmanager
    def frozen(self, node: subprocess.Popen[bytes], pids: Iterable[int] = ()) -> Iterator[None]:
        """Stop all processes of a node during the block, as a preemption does: no connection closes.

        Args:
            pids: Its replicas' processes. As forks of the fork server, they are no children of the node.
        """
        processes = [*map(psutil.Process, [node.pid, *pids]), *psutil.Process(node.pid).children(recursive=True)]
        try:
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.suspend()
            yield
        finally:
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.resume()

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        """Start a `zoray` command; `output` returns what it prints."""
        with (self.folder / f"{words[0]}.txt").open("wb") as output:
            command = subprocess.Popen(
                [*self.zoray, *words],
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._processes.append(command)
        return command

    def output(self, command: str) -> str:
        """What the latest `zoray COMMAND` has printed."""
        return (self.folder / f"{command}.txt").read_text()

    def run(self, *words: str, code: int = 0) -> str:
        """Run a `zoray` command that must end with this exit status; returns what it prints."""
        assert self.start(*words).wait(TIMEOUT) == code, self.output(words[0])
        return self.output(words[0])

    def state(self, run: str) -> dict[str, Any]:
        """The run's state.json."""
        path = self.folder / "runs" / run / "state.json"
        return json.loads(path.read_text()) if path.exists() else {}  # type: ignore[no-any-return]

    def status(self, run: str) -> RunStatus:
        """What `zoray status` shows of a run in progress."""
        return Run(str(self.folder / "runs" / run)).status()

    def active(self, run: str) -> list[ReplicaStatus]:
        """The replicas that work on a run."""
        return [replica for replica in self.status(run).replicas if replica.state == "active"]

    def steps(self, run: str) -> int:
        """Committed steps of a run."""
        path = self.folder / "runs" / run / "metrics" / "steps.jsonl"
        return len(path.read_text().splitlines()) if path.exists() else 0

    def passes(self, run: str) -> int:
        """Passes of a run's latest step; 0 before its first."""
        last = RunFolder(str(self.folder / "runs" / run)).last("steps") if self.steps(run) else None
        return last["passes"] if last else 0

    def hold(self, steps: int = 30) -> None:
        """Let runs commit this many steps, or more if `allow` or `reach` ask for them, and never their last."""
        self._hold.write_text(str(steps))

    def allow(self, steps: int) -> None:
        """Let a run that is held commit at least this many steps."""
        if self._hold.exists():
            self.hold(max(steps, int(self._hold.read_text())))

    def release(self) -> None:
        """Let runs go on to their end."""
        self._hold.unlink()

    def reach(self, run: str, step: int, process: subprocess.Popen[bytes]) -> None:
        """Wait until `process`, which is `zoray train` or `resume`, has committed so many steps."""
        self.allow(step)
        until(lambda: process.poll() is not None or self.steps(run) >= step, f"step {step} of {run}")
        if process.poll() is not None:
            pytest.fail("\n".join(path.read_text() for path in self.folder.glob("*.txt")))

    def ledger(self, run: str) -> dict[str, bytes]:
        """The files of a run's ledger."""
        return {path.name: path.read_bytes() for path in (self.folder / "runs" / run / "ledger").iterdir()}

    def close(self) -> None:
        """End everything that was started."""
        for process in reversed(self._processes):
            if process.poll() is None:
                self.kill(process)
        self._ray.cleanup()

    def _node(self, *words: str, **options: object) -> subprocess.Popen[bytes]:
        # With 0 the kernel chooses. Raylets that choose from one range give two workers the same port.
        options = {"object-store-memory": 100 << 20, "min-worker-port": 0, "max-worker-port": 0, **options}
        is_plain = self.whole_nodes or options.get("include-dashboard") or "autoscaling-config" in options
        ray = [sys.executable, "-P", "-c", PLAIN_RAY if is_plain else LEAN_RAY]
        command = [*ray, "start", "--block", *words, *(f"--{name}={value}" for name, value in options.items())]
        for _ in range(_NODE_STARTS):
            node, output = self._start_ray(command)
            if node.poll() is None:
                return node
            if "timed out during startup" not in output:
                break
        pytest.fail(output)

    def _start_ray(self, command: list[str]) -> tuple[subprocess.Popen[bytes], str]:
        """Run `ray start` until it has succeeded or failed; returns the process and its output."""
        log = self.folder / f"node-{len(self._processes)}.log"
        environment = {**self.env, "PYTHONUNBUFFERED": "1"}
        with log.open("wb") as file:
            node = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=file, stderr=subprocess.STDOUT)
        self._processes.append(node)
        until(lambda: node.poll() is not None or "Ray runtime started" in log.read_text(), "a node")
        return node, log.read_text()

    def _answers(self) -> bool:
        from zoray.errors import ResourceError

        try:
            return JobServer(self.http).runs() is not None
        except ResourceError:
            return False


def actor_names(jobs: JobServer) -> list[str]:
    """What Ray's dashboard lists."""
    with urlopen(Request(f"{jobs.address}/api/v0/actors", headers=jobs.headers), timeout=TIMEOUT) as response:
        return [actor["name"] for actor in json.load(response)["data"]["result"]["result"]]


def free_port() -> int:
    """A port that no process listens on."""
    return free_ports(1)[0]


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_model("gpt2", tmp_path_factory.mktemp("model"), n_layer=1)


@pytest.fixture
def cluster(model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster without nodes."""
    monkeypatch.setenv("RAY_AUTH_TOKEN", TOKEN)  # for the test's own requests to the job server
    cluster = Cluster(tmp_path, model)
    yield cluster
    cluster.close()
