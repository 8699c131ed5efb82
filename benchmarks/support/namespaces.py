"""Hosts with slow links on this machine. It needs root and iproute2.

Each host is a network namespace, with one link to a switch in another namespace, and no route to anywhere else.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from unittest.mock import patch

import psutil

from actors.cluster.ray_private import without_monitors
from launch.kubernetes import lean_ray

_SWITCH = 0
_ON_LOOPBACK = "ZORAY_TEST_ON_LOOPBACK"


def address(host: int) -> str:
    """Return a host's address, which exists only in the namespaces."""
    return f"10.77.0.{host}"


@contextmanager
def hosts(numbers: Sequence[int], megabits: int) -> Iterator[None]:
    """Make hosts with these numbers, from 1 on. Each link carries this many Mbit/s in each direction."""
    limit = f"root tbf rate {megabits}mbit burst 4kb latency 400ms"
    with ExitStack() as cleanup:
        for host in (_SWITCH, *numbers):
            subprocess.run(["ip", "netns", "add", _name(host)], check=True)
            cleanup.callback(subprocess.run, ["ip", "netns", "delete", _name(host)])
        _run(_SWITCH, "ip link add name switch type bridge", "ip link set switch up")
        for host in numbers:
            _run(_SWITCH, f"ip link add name to{host} type veth peer name eth0 netns {_name(host)}")
            _run(_SWITCH, f"ip link set to{host} master switch up", f"tc qdisc add dev to{host} {limit}")
            _run(host, f"ip address add {address(host)}/24 dev eth0", f"tc qdisc add dev eth0 {limit}")
            _run(host, "ip link set eth0 up", "ip link set lo up")
        yield


def on_loopback(*command: str) -> list[str]:
    """Return the command that runs another with no network but loopback, and with mounts and processes of its own.

    All that it has started ends with it.
    """
    apart = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "env", f"{_ON_LOOPBACK}=1"]
    return [*apart, "sh", "-c", 'ip link set lo up && "$@"; exit $?', "sh", *command]  # the shell reaps orphans


def is_on_loopback() -> bool:
    """Return whether this process was started within the command of `on_loopback`."""
    return os.environ.get(_ON_LOOPBACK) == "1"


def processes_on(host: int) -> list[int]:
    """Return the ids of all processes in the network of one of this process's hosts."""
    return [int(pid) for pid in subprocess.check_output(["ip", "netns", "pids", _name(host)]).split()]


def traffic() -> dict[int, tuple[int, int]]:
    """Return the bytes that each host has sent and received so far, with all headers."""
    links = json.loads(subprocess.check_output(["ip", "-n", _name(_SWITCH), "-statistics", "-json", "link"]))
    ports = {int(link["ifname"][2:]): link["stats64"] for link in links if link.get("master") == "switch"}
    return {host: (counts["rx"]["bytes"], counts["tx"]["bytes"]) for host, counts in ports.items()}


@contextmanager
def python_on(host: int, module: str, *arguments: str) -> Iterator[psutil.Popen]:
    """Run a module on a host, with its output in a pipe. It and its children end with the block."""
    command = on_host(host, sys.executable, "-u", "-m", module, *arguments)
    with psutil.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            with suppress(psutil.NoSuchProcess):
                for member in [process, *process.children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        member.kill()


@contextmanager
def ray_cluster(head: int, workers: Sequence[int]) -> Iterator[str]:
    """Run a head without CPUs, and a raylet with one CPU on each worker. Yield the cluster's address."""
    cluster = f"{address(head)}:6379"
    common = ["start", "--block", "--object-store-memory=100000000", '--resources={"TPU": 0}']
    options = {head: ["--head", "--num-cpus=0", "--include-dashboard=false"]}
    options |= {worker: [f"--address={cluster}", "--num-cpus=1"] for worker in workers}
    with ExitStack() as nodes:
        for host, own in options.items():
            arguments = [*common, f"--node-ip-address={address(host)}", *own]
            for _ in range(3):  # on a busy machine, Ray's start may time out
                node = nodes.enter_context(python_on(host, __name__, *arguments))
                if any("Ray runtime started" in line for line in node.stdout):
                    break
            else:
                raise RuntimeError(f"Ray does not start on host {host}")
        yield cluster


def _name(host: int) -> str:
    return f"zoray-{os.getpid()}-{host}"


def on_host(host: int, *command: str) -> list[str]:
    """Return the command that runs another on a host."""
    return ["ip", "netns", "exec", _name(host), *command]


def _run(host: int, *lines: str) -> None:
    for line in lines:
        subprocess.run(on_host(host, *line.split()), check=True)


def _start_node() -> None:
    """Run `ray` without its monitors, which would share this machine's CPUs with those of all other nodes."""
    own = next(entry.address for entry in psutil.net_if_addrs()["eth0"] if entry.family == socket.AF_INET)
    # Even with --node-ip-address, Ray would look for its address on the route to a public one.
    with without_monitors(), patch("ray._private.services.node_ip_address_from_perspective", lambda *_: own):
        lean_ray.main()


if __name__ == "__main__":
    _start_node()
