"""`zoray pod worker`: the first process of a plain run's worker pod. It joins one head after the other."""

from __future__ import annotations

import select
import signal
import socket
import sys
import time
from collections.abc import Sequence
from typing import NoReturn

from launch.kubernetes._pod_files import PodFiles
from launch.kubernetes.api import RunObjects
from launch.kubernetes.ray_node import GCS_PORT, LIFELINE_PORT, RayNode, pod_address_family
from zoray.errors import ResourceError

_POLL_SECONDS = 0.25

_JOB_INTERVAL = 2.0
"""Seconds between two checks of whether the Job has ended, while there is no head."""

_KEEPALIVE = {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 6}
"""Socket options with which a head counts as gone once its machine has been silent for 40 s."""


def run_worker(name: str, ray_options: Sequence[str], secret: bool = False) -> NoReturn:
    """Join the run's head, and each that replaces it. When the run has ended, scale its workers to 0.

    Args:
        secret: Whether the pods share a Secret in place of a volume.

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
        lifeline.setsockopt(socket.IPPROTO_TCP, option, value)
    return lifeline


def _end_workers_with_job(objects: RunObjects) -> None:
    """End the workers if the Job has ended. They do this themselves, because the head may have been killed."""
    try:
        if objects.job_has_ended():
            print("the run has ended: scaling its workers to 0")
            objects.scale_workers(0)
    except ResourceError as error:
        print(f"warning: {error}", file=sys.stderr)
