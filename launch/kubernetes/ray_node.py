"""Ray's processes in a pod of a plain run."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

import psutil

from launch.kubernetes import lean_ray
from zoray.errors import ResourceError

GCS_PORT = 6379

LIFELINE_PORT = 6380
"""Port on which the head accepts connections while its Ray is up. It sends nothing. They break when its pod ends."""

_POLL_SECONDS = 0.05


def pod_address_family() -> socket.AddressFamily:
    """Return the family of this pod's own address: IPv4 or IPv6."""
    return socket.AF_INET6 if ":" in os.environ["POD_IP"] else socket.AF_INET


class RayNode:
    """`ray start` with some options, and its raylet, which may die without `ray start` noticing.

    Only for a container's first process: at the end of a `with` block it kills all its descendants, and so the orphans
    that it has inherited too.
    """

    def __init__(self, options: Sequence[str]) -> None:
        # No log monitor: it forwards what actors print to a driver, and Zoray's driver does not ask for that.
        command = [sys.executable, "-P", lean_ray.__file__, "start", "--include-log-monitor=false", *options]
        self._starter = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        self._raylet: psutil.Process | None = None

    def __enter__(self) -> RayNode:
        return self

    def __exit__(self, *raised: object) -> None:
        while descendants := psutil.Process().children(recursive=True):
            for process in descendants:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            psutil.wait_procs(descendants, timeout=0.1)

    def check(self) -> None:
        """Raise a ResourceError if `ray start` has failed or the raylet has ended."""
        if self._starter.poll():
            raise _failure(f"`ray start` has ended with status {self._starter.returncode}.")
        if self._raylet is None:
            with suppress(psutil.NoSuchProcess):
                children = psutil.Process(self._starter.pid).children()
                self._raylet = next((child for child in children if child.name() == "raylet"), None)
        elif not _is_alive(self._raylet):
            raise _failure("Ray's raylet has ended.")

    def wait_until_started(self) -> None:
        """Wait for a `ray start` without `--block`. Raise ResourceError as `check` does."""
        while self._starter.poll() is None:
            self.check()
            time.sleep(_POLL_SECONDS)
        self.check()

    def drain(self) -> None:
        """End a `ray start --block` gracefully: the run hears that this machine goes away, and its replicas leave."""
        self._starter.terminate()
        self._starter.wait()


def _is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def _failure(what: str) -> ResourceError:
    advice = "Kubernetes starts it again; if this repeats, the pod may be short of CPU or memory"
    return ResourceError(what, where="/tmp/ray/session_latest/logs", advice=advice)
