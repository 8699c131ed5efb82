"""The first processes of a plain run's pods, which do what KubeRay's operator would.

`zoray pod head` starts Ray, and runs `zoray train` on it. `zoray pod worker` joins one head after the other.
With `secret`, the pods share a Secret in place of a volume.
"""

from __future__ import annotations

import os
import secrets
import select
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

import psutil

from launch.kubernetes import lean_ray
from launch.kubernetes.api import RunObjects
from launch.kubernetes.templates import METRICS_PORT, VOLUME
from launch.runtime.signals import STOPPED
from zoray.errors import ResourceError, ZorayError

GCS_PORT = 6379

LIFELINE_PORT = 6380
"""Port on which the head accepts connections while its Ray is up. They carry nothing, and break when its pod ends."""

_STEP_TIMEOUT = 60
"""Seconds that the run has to finish its step after SIGTERM. The pod is killed after 90."""

_FAILURE_SECONDS = 35
"""Seconds for which a failure is exported: two scrapes of k8s/monitoring/podmonitor.yaml."""

_RAY_OPTIONS = ("--head", f"--port={GCS_PORT}", "--no-monitor")
"""Options of `ray start` for every head. The monitor is Ray's autoscaler."""

_POLL_SECONDS = 0.25
_START_POLL_SECONDS = 0.05

_JOB_INTERVAL = 2.0
"""Seconds between two checks of whether the Job has ended, while there is no head."""

_KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 6}  # by name, because macOS lacks the first
"""Socket options with which a head counts as gone once its machine has been silent for 40 s."""


def run_head(
    name: str,
    config_path: str,
    command: Sequence[str],
    ray_options: Sequence[str],
    pods_per_replica: int,
    secret: bool = False,
) -> int:
    """Run a command on a new Ray cluster, and let the run follow the number of worker pods. Return the exit status.

    Raises:
        ResourceError: This is not a pod.
        SystemExit: A SIGTERM has come while the command was not running.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(STOPPED))
    objects = RunObjects(name)
    files = PodFiles(name, objects, secret)
    try:
        files.fetch()
        _prepare_folder(files.folder)
        files.publish()
        with RayNode([*_RAY_OPTIONS, *ray_options]) as node:
            # While Ray starts: these take a second to import.
            from launch.kubernetes.follower import PodFollower
            from zoray.run_file.load import load

            follower = PodFollower(objects, load(config_path), pods_per_replica, files.folder / "job", files.publish)
            threading.Thread(target=follower.run, daemon=True).start()
            node.wait_until_started()
            with _lifeline():
                status = _run(command)
    except ZorayError as error:
        print(f"error: {error}", file=sys.stderr)  # before the wait below
        status = error.exit_code
    if status not in (0, STOPPED):  # after STOPPED, the Job starts a new head and counts no failure
        _export_failure(name, status)
    return status


def _prepare_folder(folder: Path) -> None:
    """Make the folder that the run's pods share, with Ray's token if they use one. The token outlives a head."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        token = os.environ.get("RAY_AUTH_TOKEN_PATH")
        if token:
            Path(token).touch(mode=0o600)
            if not Path(token).read_text():
                Path(token).write_text(secrets.token_hex(32))
    except OSError as error:
        from zoray.run.folder import storage_error

        raise storage_error(error, folder) from error


@contextmanager
def _lifeline() -> Iterator[None]:
    """Keep a connection open to each worker that asks for one during the block."""
    ended = threading.Event()

    class Server(socketserver.ThreadingTCPServer):
        address_family = pod_address_family()
        request_queue_size = 1024

        def finish_request(self, *_: object, **__: object) -> None:
            ended.wait()

    with Server(("", LIFELINE_PORT), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
            ended.set()


def _run(command: Sequence[str]) -> int:
    """Run the command, and pass SIGTERM on to it. Return its status as a shell would."""
    process = subprocess.Popen(command)
    stopping = threading.Event()

    def stop(*_: object) -> None:
        stopping.set()
        process.terminate()
        signal.alarm(_STEP_TIMEOUT)

    signal.signal(signal.SIGALRM, lambda *_: process.terminate())  # a second SIGTERM ends the run at its last commit
    signal.signal(signal.SIGTERM, stop)
    status = process.wait()
    if status and stopping.is_set():
        return STOPPED  # also if the signal came before the command could handle it
    return status if status >= 0 else 128 - status


def _export_failure(name: str, status: int) -> None:
    """Tell Prometheus of a failure, for the alert ZorayRunFailed. There may never have been a coordinator to do so."""
    from prometheus_client import CollectorRegistry, Gauge, start_http_server

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(status))
    registry = CollectorRegistry()
    failed = Gauge("zoray_failure_timestamp_seconds", "When the run failed.", ("run", "reason"), registry=registry)
    failed.labels(name, f"exit status {status}").set_to_current_time()
    start_http_server(METRICS_PORT, registry=registry)
    print(f"this pod ends with status {status} in {_FAILURE_SECONDS} s, when Prometheus has seen the failure")
    time.sleep(_FAILURE_SECONDS)


def run_worker(name: str, ray_options: Sequence[str], secret: bool = False) -> NoReturn:
    """Join the run's head, and each that replaces it. When the run has ended, scale its workers to 0.

    Raises:
        ResourceError: Ray has failed in this pod. The kubelet then starts the container again.
        SystemExit: A SIGTERM has come.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    objects = RunObjects(name)
    head = f"{name}-head"
    while True:
        print(f"waiting for {head}")
        with _wait_for_head(head, objects) as lifeline:
            print(f"joining {head}")
            PodFiles(name, objects, secret).fetch()
            # When the head is gone its raylet would wait for a minute, and could not join the next. So it is killed.
            with RayNode([f"--address={head}:{GCS_PORT}", "--block", *ray_options]) as node:
                _watch(node, lifeline)


def _watch(node: RayNode, lifeline: socket.socket) -> None:
    """Return when the head is gone."""
    try:
        while not select.select([lifeline], [], [], _POLL_SECONDS)[0]:
            node.check()
    except SystemExit:
        node.drain()
        raise


def _wait_for_head(head: str, objects: RunObjects) -> socket.socket:
    """Connect to a head whose Ray is up. The connection becomes readable when that head is gone."""
    next_check = time.monotonic()
    while True:
        lifeline = socket.socket(pod_address_family())  # with both families, DNS would be asked five times as often
        lifeline.settimeout(1.0)
        try:
            lifeline.connect((head, LIFELINE_PORT))
            break
        except OSError:
            lifeline.close()
            time.sleep(_POLL_SECONDS)
        if time.monotonic() >= next_check:
            _end_workers_with_job(objects)
            next_check = time.monotonic() + _JOB_INTERVAL
    lifeline.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE.items():
        lifeline.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
    return lifeline


def _end_workers_with_job(objects: RunObjects) -> None:
    """End the workers if the Job has ended. They do this themselves, because the head may have been killed."""
    try:
        if objects.job_has_ended():
            print("the run has ended: scaling its workers to 0")
            objects.scale_workers(0)
    except ResourceError as error:
        print(f"warning: {error}", file=sys.stderr)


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
            time.sleep(_START_POLL_SECONDS)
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


class PodFiles:
    """The files that a run's pods share: Ray's token, and which Job has started the workers.

    They are on the volume. Without one (`in_secret`), each pod has its own folder, filled from the run's Secret.
    """

    def __init__(self, name: str, objects: RunObjects, in_secret: bool) -> None:
        self.folder = VOLUME / ".pods" / name
        self._objects = objects
        self._in_secret = in_secret

    def fetch(self) -> None:
        """Fetch the files that a head has published."""
        if self._in_secret:
            self.folder.mkdir(parents=True, exist_ok=True)
            for name, content in self._objects.read_secret().items():
                (self.folder / name).write_bytes(content)

    def publish(self) -> None:
        """Make the files available to the workers, and to later heads."""
        if self._in_secret:
            self._objects.write_secret({file.name: file.read_text() for file in self.folder.iterdir()})
