"""`zoray pod head`: the first process of a plain run's head pod. It starts Ray, and runs `zoray train` on it."""

from __future__ import annotations

import os
import secrets
import signal
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from launch.kubernetes._pod_files import PodFiles
from launch.kubernetes.api import RunObjects
from launch.kubernetes.ray_node import GCS_PORT, LIFELINE_PORT, RayNode, pod_address_family
from launch.kubernetes.templates import METRICS_PORT
from zoray.errors import ZorayError

_STOPPED = 130
"""The status of `zoray train` after SIGTERM. The Job then starts a new head, and counts no failure."""

_STEP_TIMEOUT = 60
"""Seconds that the run has to finish its step after SIGTERM. The pod is killed after 90."""

_FAILURE_SECONDS = 35
"""Seconds for which a failure is exported: two scrapes of k8s/monitoring/podmonitor.yaml."""

_RAY_OPTIONS = ("--head", f"--port={GCS_PORT}", "--no-monitor")
"""Options of `ray start` for every head. The monitor is Ray's autoscaler."""


def run_head(
    name: str,
    config_path: str,
    command: Sequence[str],
    ray_options: Sequence[str],
    pods_per_replica: int,
    secret: bool = False,
) -> int:
    """Run a command on a new Ray cluster, and let the run follow the number of worker pods. Return the exit status.

    Args:
        secret: Whether the pods share a Secret in place of a volume.

    Raises:
        ResourceError: This is not a pod.
        SystemExit: A SIGTERM has come while the command was not running.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(_STOPPED))
    objects = RunObjects(name)
    files = PodFiles(name, objects, secret)
    try:
        files.fetch()
        _prepare_folder(files.folder)
        files.publish()
        with RayNode([*_RAY_OPTIONS, *ray_options]) as node:
            # While Ray starts: these take a second to import.
            from launch.kubernetes.follower import PodFollower
            from zoray._core.config.load import load

            follower = PodFollower(objects, load(config_path), pods_per_replica, files.folder / "job", files.publish)
            threading.Thread(target=follower.run, daemon=True).start()
            node.wait_until_started()
            with _lifeline():
                status = _run(command)
    except ZorayError as error:
        print(f"error: {error}", file=sys.stderr)  # before the wait below
        status = error.exit_code
    if status not in (0, _STOPPED):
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
        from zoray._core.runs import storage_error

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
        return _STOPPED  # also if the signal came before the command could handle it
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
