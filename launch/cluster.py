"""The Ray cluster of a run: the one that `RAY_ADDRESS` names, or one on this machine for this run alone."""

from __future__ import annotations

import logging
import os
import signal
import warnings
from typing import Any

from zoray.config import RunConfig
from zoray.errors import ResourceError
from zoray.runs import RunFolder

_OBJECT_STORE_BYTES = 100 << 20


def connect() -> bool:
    """Start or join Ray; returns whether Ray was started for this run alone.

    Raises:
        ResourceError: the cluster cannot be reached.
    """
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    # For the replicas of a Ray that starts here: malloc's thread cache keeps freed activations from being reused.
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")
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
    # Without an address, Ray would join a cluster that `ray start` has left on this machine.
    alone: dict[str, Any] = {"include_dashboard": False, "object_store_memory": _OBJECT_STORE_BYTES}
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    if not address:  # Ray's processes inherit it: a closed terminal must not end them before the run
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        try:
            ray.init(
                address=address or "local",
                logging_level=logging.ERROR,
                log_to_driver=False,
                **({} if address else alone),
            )
        finally:
            # Ray replaces them; its own would abort this process with C++ frames.
            for number, handler in handlers.items():
                signal.signal(number, handler)
    except SystemExit:
        # Ray's handler got a SIGTERM.
        signal.raise_signal(signal.SIGTERM)
    except (ConnectionError, RuntimeError) as error:
        raise ResourceError(
            f"The Ray cluster cannot be reached: {error}.",
            where=f"RAY_ADDRESS={address}" if address else "this machine",
            advice="check the address, or unset RAY_ADDRESS to run on this machine alone",
        ) from error
    return not address


def start_coordinator(folder: RunFolder, config: RunConfig, embedded: bool) -> Any:
    """Start the coordinator of a run, as an actor on the head. It dies with this process.

    Args:
        folder, config: of the run.
        embedded: what `connect` returned.
    """
    import ray

    from actors.coordinator import Coordinator

    # Ray makes methods remote at run time, which no type checker sees.
    remote: Any = ray.remote(Coordinator)
    options = {"num_cpus": 0, "resources": {"node:__internal_head__": 0.001}, "max_concurrency": 64}
    return remote.options(**options).remote(config, str(folder.path), embedded)
