"""The Ray cluster of a run: the one that `RAY_ADDRESS` names, or one on this machine for this run alone."""

from __future__ import annotations

import logging
import os
import signal
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from actors._internal.cluster.ray_private import WORKER_MODULES, without_raylet_messages
from actors._internal.worker.fork_server import server_for_children
from launch._internal.runtime.local_ray import start_local_ray
from zoray.errors import ResourceError, reason


@contextmanager
def importing_ahead() -> Iterator[None]:
    """Import the libraries of replicas in the background, if `connect` will start a Ray during the block."""
    has_ray = os.environ.get("RAY_ADDRESS") or ("ray" in sys.modules and sys.modules["ray"].is_initialized())
    _set_environment()
    with nullcontext() if has_ray else server_for_children(WORKER_MODULES):
        yield


def connect() -> bool:
    """Start or join Ray, and return whether Ray was started for this run alone.

    Raises:
        ResourceError: The cluster cannot be reached, or Ray does not start.
    """
    _set_environment()
    warnings.filterwarnings("ignore", category=FutureWarning, module="ray")
    import ray

    address = os.environ.get("RAY_ADDRESS")
    if address and address.startswith(("http://", "https://")):
        raise ResourceError(
            "RAY_ADDRESS names Ray's job server, but this command joins the cluster itself.",
            where=f"RAY_ADDRESS={address}",
            advice="use `zoray submit`; on the head set RAY_ADDRESS=auto; or unset it to run on this machine alone",
        )
    if ray.is_initialized():
        return not address
    quiet: dict[str, Any] = {"logging_level": logging.ERROR, "log_to_driver": False}
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    if not address:  # Ray's processes inherit it: a closed terminal must not end them before the run
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        try:
            with nullcontext() if os.environ.get("ZORAY_DEBUG") else without_raylet_messages():
                if address:
                    ray.init(address=address, **quiet)
                else:
                    start_local_ray(**quiet)
        finally:
            # Ray replaces them; its own would abort this process with C++ frames.
            for number, handler in handlers.items():
                signal.signal(number, handler)
    except SystemExit:
        # Ray's handler got a SIGTERM.
        signal.raise_signal(signal.SIGTERM)
    except Exception as error:  # Ray's timeout is a plain Exception
        raise _no_ray(address, error) from error
    return not address


def _set_environment() -> None:
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    # For the replicas of a Ray that starts here: malloc's thread cache keeps freed activations from being reused.
    # glibc reads it when a program starts, so the fork server needs it.
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")
    if sys.platform == "darwin":
        # Tools run in forks. macOS would abort one that uses a system framework, as urllib does to look for a proxy.
        os.environ.setdefault("OBJC_DISABLE_INITIALIZE_FORK_SAFETY", "YES")


def _no_ray(address: str | None, error: Exception) -> ResourceError:
    if address:
        return ResourceError(
            f"The Ray cluster cannot be reached: {reason(error)}.",
            where=f"RAY_ADDRESS={address}",
            advice="check the address, or unset RAY_ADDRESS to run on this machine alone",
        )
    default = os.environ.get("TMPDIR") if sys.platform == "linux" else None  # elsewhere Ray ignores it
    temporary = os.environ.get("RAY_TMPDIR") or default or "/tmp"
    return ResourceError(
        f"Ray did not start on this machine: {reason(error)}.",
        where=os.path.join(temporary, "ray", "session_latest", "logs"),
        advice="if the machine is busy or short of memory, try again when it is not; RAY_TMPDIR moves Ray's folder",
    )
