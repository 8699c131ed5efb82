"""A Ray cluster of several raylets on this machine, and a run on it."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from actors.metrics.status import ReplicaStatus
from benchmarks.support.commands import rows, start
from launch.control import Run
from zoray.errors import ZorayError

_TOKEN = secrets.token_hex(16)
"""One for all clusters of this process: Ray reads it once."""

_PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans() -> None:
    """Make this process the parent of its orphaned descendants, so that a machine includes its fork server."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)


def hiding(folder: Path) -> list[str]:
    """Return the words before a command that make a folder empty and read-only for it."""
    script = 'mount -t tmpfs -r none "$0" && exec "$@"'
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, str(folder)]


class Raylets:
    """A head without CPUs, and machines that are added and killed. Commands that start in the block use it."""

    def __init__(self) -> None:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.address = f"127.0.0.1:{probe.getsockname()[1]}"
        self._machines: list[psutil.Process] = []
        self._files = tempfile.TemporaryDirectory(prefix="zoray-")

    def __enter__(self) -> Raylets:
        # Without this file, Ray asks the clouds' metadata addresses.
        if not (bootstrap := Path.home() / "ray_bootstrap_config.yaml").exists():
            bootstrap.write_text("{}\n")
        os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=_TOKEN)
        os.environ.update(RAY_USAGE_STATS_ENABLED="0", RAY_TMPDIR=self._files.name)
        port = self.address.rpartition(":")[2]
        self.head = self._start("--head", f"--port={port}", "--num-cpus=0", "--include-dashboard=false")
        os.environ["RAY_ADDRESS"] = self.address
        return self

    def __exit__(self, *raised: object) -> None:
        for machine in reversed(self._machines):
            self.kill(machine)
        for name in ("RAY_ADDRESS", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_TMPDIR"):
            del os.environ[name]
        self._files.cleanup()

    def add(self, cpus: int, hidden: Path | None = None) -> psutil.Process:
        """Start a machine, and wait until it has joined. It does not share the folder `hidden`."""
        return self._start(f"--address={self.address}", f"--num-cpus={cpus}", hidden=hidden)

    def as_driver(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call `function(address, *arguments)` in a new process: Ray reads its token when it is imported."""
        with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as process:
            return process.submit(function, self.address, *arguments).result()

    def machine_of(self, pid: int) -> psutil.Process | None:
        """The machine on which a process runs; None if that is the head."""
        parents = psutil.Process(pid).parents()
        return next((machine for machine in self._machines if machine in parents and machine != self.head), None)

    def kill(self, machine: psutil.Process) -> None:
        """Kill all processes of a machine at once."""
        with suppress(psutil.NoSuchProcess):
            for process in [machine, *machine.children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    process.kill()

    def _start(self, *words: str, hidden: Path | None = None) -> psutil.Process:
        ray = str(Path(sys.executable).with_name("ray"))
        command = [ray, "start", "--block", "--object-store-memory=100000000", *words]
        if hidden is not None:
            command = [*hiding(hidden), *command]
        environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
        for _ in range(3):  # on a busy machine, Ray's start may time out
            process = subprocess.Popen(
                command, stdout=subprocess.PIPE, text=True, env=environment, preexec_fn=adopt_orphans
            )
            self._machines.append(psutil.Process(process.pid))
            assert process.stdout is not None
            if any("Ray runtime started" in line for line in process.stdout):
                return self._machines[-1]
        raise RuntimeError("Ray does not start")


class Job:
    """`zoray train` in the background."""

    def __init__(self, folder: Path, name: str, keys: list[str]) -> None:
        self.path, self._output = folder / "runs" / name, folder / "output.txt"
        self.process = start(folder, "train", *keys, f"run_name={name}")

    @property
    def step(self) -> int:
        """Committed steps."""
        return max((row["step"] + 1 for row in rows(self.path)), default=0)

    @property
    def coordinator(self) -> int:
        """The coordinator's process id."""
        return int(Run(str(self.path)).folder.read_state()["pid"])

    @property
    def log(self) -> str:
        """The run's log."""
        return (self.path / "log.txt").read_text()

    def active(self) -> list[ReplicaStatus]:
        """The replicas that work; none while no coordinator answers."""
        with suppress(ZorayError):
            return [replica for replica in Run(str(self.path)).status().replicas if replica.state == "active"]
        return []

    def until(self, happened: Callable[[], Any]) -> None:
        """Wait for something, while the run goes on."""
        while not happened():
            assert self.process.poll() is None, self._output.read_text()
            time.sleep(0.3)

    def go_on(self, steps: int) -> None:
        """Wait for some more commits."""
        goal = self.step + steps
        self.until(lambda: self.step >= goal)

    def stop(self) -> None:
        """End the run."""
        Run(str(self.path)).stop()
        assert self.process.wait() == 130, self._output.read_text()
