"""Starts a Ray for one run on this machine: it listens on loopback, contacts nobody, and writes nothing in the home."""

from __future__ import annotations

import os
import secrets
from typing import Any

from actors.cluster._ray_private import (
    end_if_aborted,
    listen_on_loopback,
    without_api_server,
)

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
    listen_on_loopback()
    # Without a token Ray writes one to ~/.ray, and a later `ray start` would demand it of every machine.
    if not os.environ.get("RAY_AUTH_TOKEN") and not os.environ.get("RAY_AUTH_TOKEN_PATH"):
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
    os.environ.update(_LOOPBACK)
    with without_api_server() as nodes:
        for attempt in range(1, _ATTEMPTS + 1):
            try:
                _init(options)
                return
            except Exception:  # Ray's timeout is a plain Exception
                if attempt == _ATTEMPTS or not end_if_aborted(nodes):
                    raise


def _init(options: dict[str, Any]) -> None:
    import ray

    ray.init(
        address="local",  # or Ray would join a cluster that `ray start` has left on this machine
        include_dashboard=False,
        object_store_memory=_OBJECT_STORE_BYTES,
        resources={"TPU": 0},  # or Ray may take a device in /dev/vfio for one, and ask Google's metadata address
        **options,
    )
