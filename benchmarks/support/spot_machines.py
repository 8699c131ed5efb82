"""Spot machines on this one: raylets that come, and fall silent. It needs root, `unshare` and iproute2.

A preempted machine closes no connection. So a machine that is taken away is frozen, and not killed.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from unittest.mock import patch

import psutil

from actors.cluster.ray_private import without_monitors
from benchmarks.support.common import ROOT
from benchmarks.support.raylets import adopt_orphans
from launch.kubernetes import lean_ray

if TYPE_CHECKING:
    from benchmarks.support.spot_trainers import Trainer

HOST = "127.0.0.2"
"""Ray would replace 127.0.0.1 by an address that it looks for on the network."""

RAY_ADDRESS = f"{HOST}:6379"

SHORT_HEALTH_CHECKS = {
    "RAY_health_check_initial_delay_ms": "1000",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_timeout_ms": "1500",
    "RAY_health_check_failure_threshold": "2",
}
"""With these, Ray gives a silent machine up after about 5 s. At its defaults, that takes a minute."""

_START_TIMEOUT = 900.0

_RAY_STARTS = 5
"""Attempts to start a raylet, which gives up after 30 s if the cores are busy."""

_FROZEN_SECONDS = 180.0
"""Seconds after which a frozen machine is killed, to free its memory. Every trainer has given it up by then."""


def isolate(module: str) -> None:
    """Run this process's module again in namespaces of its own, unless it is in them.

    Its network is loopback alone, since Ray and torchft listen on all interfaces. All its processes end with it.
    """
    if os.getpid() != 1:
        namespaces = ["--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
        os.execvp("unshare", ["unshare", *namespaces, sys.executable, "-m", module, *sys.argv[1:]])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


@dataclass
class Machine:
    """A machine, which counts from `came`, when Ray has it, until `went`."""

    processes: list[psutil.Process] = field(default_factory=list)
    came: float | None = None
    went: float | None = None

    def signal(self, number: int) -> None:
        """Send a signal to all of its processes, parents first."""
        for root in self.processes:
            with suppress(psutil.NoSuchProcess):
                for process in [root, *root.children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        process.send_signal(number)


class SpotCluster:
    """A head without CPUs that stays, and the spot machines of one trainer.

    Args:
        settings: Further environment variables of all processes.
    """

    def __init__(self, trainer: Trainer, settings: dict[str, str]) -> None:
        self.machines: dict[str, Machine] = {}
        self.head = Machine()
        self._trainer = trainer
        self._folder = folder = trainer.folder
        self._starting = threading.Lock()  # raylets that start together pick the same ports
        (folder / "ray_bootstrap_config.yaml").write_text("{}\n")  # or Ray asks the clouds' metadata addresses
        self.environment = os.environ | trainer.settings | settings
        self.environment |= {"HOME": str(folder), "RAY_TMPDIR": str(folder), "RAY_ADDRESS": RAY_ADDRESS}
        self.environment |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_AUTH_MODE": "disabled", "RAY_worker_niceness": "0"}
        self.environment |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
        self.environment |= {"PYTHONUNBUFFERED": "1", "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path[1:]])}
        self._start_ray(self.head, "head", "--head", "--num-cpus=0", "--include-dashboard=false")

    def start(self, names: Iterable[str]) -> psutil.Popen:
        """Start the trainer and its first machines. Return its process on the head once they all work."""
        for name in names:  # before the trainer, whose imports would let a raylet's start time out
            self._start_raylet(self.machines.setdefault(name, Machine()), name)
        process = self.run(self.head, "trainer", self._trainer.on_head())
        for name, machine in self.machines.items():
            self._start_programs(machine, name)
            machine.came = time.time()
        deadline = time.time() + _START_TIMEOUT
        while self._trainer.working_machines() < len(self.machines):
            if process.poll() is not None or time.time() > deadline:
                raise ChildProcessError(f"The trainer does not start: see {self._folder}")
            time.sleep(1.0)
        return process

    def add(self, name: str) -> None:
        """Start a machine, and return when Ray has it."""
        machine = self.machines.setdefault(name, Machine())
        with self._starting:
            if machine.went is not None:
                return
            self._start_raylet(machine, name)
            self._start_programs(machine, name)
        if machine.went is None:
            machine.came = time.time()
        else:
            machine.signal(signal.SIGSTOP)

    def take_away(self, name: str) -> None:
        """Let a machine fall silent for good."""
        machine = self.machines.setdefault(name, Machine())
        machine.went = time.time()
        machine.signal(signal.SIGSTOP)
        killing = threading.Timer(_FROZEN_SECONDS, machine.signal, [signal.SIGKILL])
        killing.daemon = True
        killing.start()

    def run(self, machine: Machine, name: str, command: list[str]) -> psutil.Popen:
        """Start a program on a machine. Its output is added to the file NAME.log."""
        with (self._folder / f"{name}.log").open("ab") as log:
            environment = self.environment | {"SPOT_MACHINE": name}
            output = {"stdout": log, "stderr": log}
            process = psutil.Popen(command, cwd=self._folder, env=environment, preexec_fn=adopt_orphans, **output)
        machine.processes.append(process)
        return process

    def close(self) -> None:
        """Kill all machines."""
        with self._starting:
            for machine in (self.head, *self.machines.values()):
                machine.signal(signal.SIGKILL)

    def _start_raylet(self, machine: Machine, name: str) -> None:
        self._start_ray(machine, name, f"--address={RAY_ADDRESS}", f"--num-cpus={self._trainer.processes}")

    def _start_programs(self, machine: Machine, name: str) -> None:
        for command in self._trainer.on_machine(name):
            self.run(machine, name, command)

    def _start_ray(self, machine: Machine, name: str, *options: str) -> None:
        words = ["start", "--block", "--object-store-memory=100000000", f"--node-ip-address={HOST}", *options]
        log = self._folder / f"{name}.log"
        for _ in range(_RAY_STARTS):
            process = self.run(machine, name, [sys.executable, "-m", __name__, *words])
            while process.poll() is None:
                if "Ray runtime started" in log.read_text():
                    return
                time.sleep(0.05)
        raise ChildProcessError(f"Ray does not start: see {log}")


if __name__ == "__main__":
    # Monitors would share two cores with those of all other machines. The loopback has no route to find an address by.
    with without_monitors(), patch("ray._private.services.node_ip_address_from_perspective", lambda *_: HOST):
        lean_ray.main()
