"""Starts a Ray for one run on this machine: it listens on loopback, contacts nobody, and writes nothing in the home."""

from __future__ import annotations

import os
import secrets
from typing import Any
from unittest.mock import patch

_OBJECT_STORE_BYTES = 100 << 20

_ATTEMPTS = 3
"""On a busy machine a raylet aborts if its agent takes 15 s to start, and no setting gives it longer."""

_LOOPBACK = {
    # Despite its name, it also works on Linux: Ray then takes 127.0.0.1 as the node's address, and binds to it alone.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Between the processes of a sharded replica, and those of vLLM.
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    "VLLM_HOST_IP": "127.0.0.1",
}
"""Environment of Ray's processes, and so of the replicas."""


def start_local_ray(**options: Any) -> None:
    """Start Ray, with further `options` of `ray.init`."""
    from ray._private import ray_constants
    from ray._private.node import Node

    # Without a token Ray writes one to ~/.ray, and a later `ray start` would demand it of every machine.
    if not os.environ.get("RAY_AUTH_TOKEN") and not os.environ.get("RAY_AUTH_TOKEN_PATH"):
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
    os.environ.update(_LOOPBACK)
    ray_constants.ENABLE_RAY_CLUSTER = False  # this process has read the variable when it imported Ray
    nodes: list[Any] = []

    def no_api_server(node: Any, **_: object) -> None:
        node._webui_url = ""  # what Ray sets when there is no dashboard
        nodes.append(node)

    # Without a dashboard, Ray's API server has one job: usage statistics. Even when those are off it asks the clouds'
    # metadata addresses where it runs, and no option keeps it from starting.
    with patch.object(Node, "start_api_server", no_api_server):
        for attempt in range(1, _ATTEMPTS + 1):
            try:
                _init(options)
                return
            except Exception:  # Ray's timeout is a plain Exception
                if attempt == _ATTEMPTS or not nodes or not nodes[-1].dead_processes():
                    raise
                nodes.pop().kill_all_processes(check_alive=False)


def _init(options: dict[str, Any]) -> None:
    import ray

    ray.init(
        address="local",  # or Ray would join a cluster that `ray start` has left on this machine
        include_dashboard=False,
        object_store_memory=_OBJECT_STORE_BYTES,
        resources={"TPU": 0},  # or Ray may take a device in /dev/vfio for one, and ask Google's metadata address
        **options,
    )
