"""The Ray cluster of a run: the one that `RAY_ADDRESS` names, or one on this machine for this run alone.

A Ray that starts here listens on loopback, contacts nobody, and writes nothing in $HOME.
This module imports little, because a command calls `importing_ahead` before its own imports.
"""

from __future__ import annotations

import atexit
import logging
import os
import re
import secrets
import shutil
import signal
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import psutil

from actors.cluster.preloaded import LIBRARIES
from actors.cluster.ray_private import (
    WORKER_MODULES,
    demand_token,
    gpus_at,
    listen_on_loopback,
    noting_processes,
    waiting_for_raylet,
    without_api_server,
    without_monitors,
    without_raylet_messages,
)
from actors.replica.fork_server import server_for_children
from launch.runtime.watchdog import Overdue, time_limit
from zoray.errors import ModelError, ResourceError, reason
from zoray.masking import has_login
from zoray.system import direct_http
from zoray.system.devices import free_host_bytes

if TYPE_CHECKING:
    from zoray.schema import RunConfig

_LARGEST_STORE_ON_MACOS = 2 << 30
"""Ray refuses a larger one there."""

_ATTEMPTS = 3
"""Attempts to start Ray. A busy machine can miss its fixed timeouts: 30 s for a raylet, 15 s for its agents."""

_RETRY_TIMEOUT = 90.0
"""Seconds that a later attempt adds to the raylet's timeout."""

_HANG_TIMEOUT = 300.0
"""Seconds after which one `ray.init` counts as hung. Some of its waits have no timeout."""

_LONGEST_SOCKET = 103 if sys.platform == "darwin" else 107
"""Bytes in the path of a Unix socket."""

_DASHBOARD_TIMEOUT = 10.0
_WATCH_INTERVAL = 1.0
_KILL_TIMEOUT = 5.0

_LOOPBACK_INTERFACE = "lo0" if sys.platform == "darwin" else "lo"

_LOOPBACK = {
    # Despite its name, it also works on Linux: Ray then takes 127.0.0.1 as the node's address, and binds to it alone.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Between the processes of a sharded replica, and those of vLLM.
    "GLOO_SOCKET_IFNAME": _LOOPBACK_INTERFACE,
    "NCCL_SOCKET_IFNAME": _LOOPBACK_INTERFACE,
    "VLLM_HOST_IP": "127.0.0.1",
}
"""Environment of Ray's processes, and so of the replicas."""


@contextmanager
def importing_ahead() -> Iterator[None]:
    """Import the libraries of replicas in the background, if `connect` will start a Ray during the block."""
    has_ray = os.environ.get("RAY_ADDRESS") or ("ray" in sys.modules and sys.modules["ray"].is_initialized())
    _set_environment()
    with nullcontext() if has_ray else server_for_children(LIBRARIES, WORKER_MODULES):
        yield


def describe_connect() -> str:
    """Return what `connect` is about to do, as a line of the output."""
    return "connecting to Ray" if os.environ.get("RAY_ADDRESS") else "starting Ray"


def connect(config: RunConfig | None = None) -> bool:
    """Start or join Ray, and return whether Ray was started for this run alone.

    Args:
        config: The run, whose messages size the object store of a Ray that starts here.

    Raises:
        ResourceError: The cluster cannot be reached, or Ray does not start.
    """
    _set_environment()
    warnings.filterwarnings("ignore", category=FutureWarning, module="ray")
    import ray

    address = _checked_address()
    if ray.is_initialized():
        return not address
    quiet: dict[str, Any] = {"logging_level": logging.ERROR, "log_to_driver": False}
    store = None if address or config is None else local_store_bytes(config)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    if not address:  # Ray's processes inherit it: a closed terminal must not end them before the run
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        try:
            with nullcontext() if os.environ.get("ZORAY_DEBUG") else without_raylet_messages():
                if address:
                    _init(address, **quiet)
                else:
                    start_local_ray(store_bytes=store, **quiet)
        finally:
            # Ray replaces them; its own would abort this process with C++ frames.
            for number, handler in handlers.items():
                signal.signal(number, handler)
    except SystemExit:
        # Ray's handler got a SIGTERM.
        signal.raise_signal(signal.SIGTERM)
    except (Exception, Overdue) as error:  # Ray's timeout is a plain Exception
        raise _no_ray(address, error) from error
    atexit.register(ray.shutdown)  # before Ray's own hook, which first sleeps for logs that nobody prints
    return not address


def gpus_of_cluster(needed: int) -> int:
    """Return the GPUs of the cluster that `RAY_ADDRESS` names, or those of its autoscaler if it lacks `needed`.

    Raises:
        ResourceError: The cluster cannot be reached.
    """
    from actors.cluster.node_types import most_gpus

    address = _checked_address()
    try:
        live = gpus_at(address)
    except Exception as error:  # Ray has several classes for it
        raise _no_ray(address, error) from error
    return live if live >= needed else max(live, most_gpus())


def _checked_address() -> str:
    """Return `RAY_ADDRESS`, which may be empty, or raise a `ResourceError` if no cluster can be joined there."""
    address = os.environ.get("RAY_ADDRESS", "")
    if has_login(address):  # Ray would print it
        raise ResourceError("The address has a login, which Ray does not take.", where="RAY_ADDRESS", advice="omit it")
    if _is_dashboard(address):
        raise ResourceError(
            "RAY_ADDRESS names Ray's dashboard and job server, but this command joins the cluster itself.",
            where=f"RAY_ADDRESS={address}",
            advice="use `zoray submit`; on the head set RAY_ADDRESS=auto; or unset it to run on this machine alone",
        )
    return address


def _is_dashboard(address: str) -> bool:
    """Return whether an address is that of Ray's dashboard. On its port, `ray.init` would wait for minutes."""
    if address.startswith(("http://", "https://")):
        return True
    if not re.fullmatch(r"[^/]+:\d+/?", address):
        return False
    try:
        reply = direct_http.request("GET", f"http://{address.rstrip('/')}/api/version", timeout=_DASHBOARD_TIMEOUT)
    except OSError as error:  # the port that Ray's nodes join speaks no HTTP/1
        refusal = getattr(error, "response", None)
        return refusal is not None and "aiohttp" in refusal.headers.get("Server", "")  # it demands a token
    return "ray_version" in reply.text


def local_store_bytes(config: RunConfig) -> int:
    """Return the size of the object store for a whole run on this machine. Ray spills to disk what does not fit."""
    from launch.runtime.traffic import LEAST_STORE, Traffic

    try:
        traffic = Traffic.of(config, replicas=config.replicas)
    except ModelError:
        return LEAST_STORE  # loading it says what is wrong
    wanted = max(traffic.store, traffic.store_for(config.replicas * config.memory.shards))
    if wanted == LEAST_STORE:
        return wanted
    # Ray takes a file in place of shared memory if the store needs more than 95 % of it.
    shared = shutil.disk_usage("/dev/shm").free * 9 // 10 if os.path.isdir("/dev/shm") else _LARGEST_STORE_ON_MACOS
    return max(LEAST_STORE, min(wanted, shared, free_host_bytes() // 4))


def _set_environment() -> None:
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    # For the replicas of a Ray that starts here: malloc's thread cache keeps freed activations from being reused.
    # glibc reads it when a program starts, so the fork server needs it.
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")
    if sys.platform == "darwin":
        # Tools run in forks. macOS would abort one that uses a system framework, as urllib does to look for a proxy.
        os.environ.setdefault("OBJC_DISABLE_INITIALIZE_FORK_SAFETY", "YES")


def _init(address: str | None, **options: Any) -> None:
    """Join the Ray at an address, or without one start a Ray. Raise `Overdue` if that hangs."""
    import ray

    with time_limit(_HANG_TIMEOUT, f"error: {_no_ray(address, Overdue())}"):
        # Without "local", Ray would join a cluster that `ray start` has left on this machine.
        ray.init(address=address or "local", **options)


def _no_ray(address: str | None, error: Exception | Overdue) -> ResourceError:
    why = f"it has not replied within {_HANG_TIMEOUT:g} s" if isinstance(error, Overdue) else reason(error)
    if address:
        return ResourceError(
            f"The Ray cluster cannot be reached: {why}.",
            where=f"RAY_ADDRESS={address}",
            advice="check the address, or unset RAY_ADDRESS to run on this machine alone",
        )
    return ResourceError(
        f"Ray did not start on this machine: {why}.",
        where=os.path.join(_temporary_folder(), "ray", "session_latest", "logs"),
        advice="if the machine is busy or short of memory, try again when it is not; RAY_TMPDIR moves Ray's folder",
    )


def _temporary_folder() -> str:
    """Return the folder in which Ray makes its own."""
    default = os.environ.get("TMPDIR") if sys.platform == "linux" else None  # elsewhere Ray ignores it
    return os.environ.get("RAY_TMPDIR") or default or "/tmp"


def _shorten_temporary_folder() -> None:
    """Move Ray's folder to /tmp if the paths of its sockets would be too long, as with Slurm's TMPDIR."""
    folder = _temporary_folder()
    longest = os.path.join(folder, f"ray/session_YYYY-MM-DD_hh-mm-ss_micros_{os.getpid()}/sockets/plasma_store")
    if len(os.fsencode(longest)) > _LONGEST_SOCKET:
        os.environ["RAY_TMPDIR"] = "/tmp"
        print(f"note: Ray's files go to /tmp/ray, because {folder} is too long for its sockets", file=sys.stderr)


def start_local_ray(store_bytes: int | None = None, **options: Any) -> None:
    """Start Ray, with further `options` of `ray.init`. A start that fails is ended, and tried again with more time."""
    listen_on_loopback()
    # Without a token Ray writes one to ~/.ray, and a later `ray start` would demand it of every machine.
    if not os.environ.get("RAY_AUTH_TOKEN") and not os.environ.get("RAY_AUTH_TOKEN_PATH"):
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
    os.environ.update(_LOOPBACK)
    demand_token()
    _shorten_temporary_folder()
    import ray

    from launch.runtime.traffic import LEAST_STORE

    logs = options.get("log_to_driver", True)
    for attempt in range(1, _ATTEMPTS + 1):
        processes = _Processes()
        # Not in the first attempt: it chooses ports that another process may take before Ray does.
        more_time = nullcontext() if attempt == 1 else waiting_for_raylet(_RETRY_TIMEOUT)
        try:
            with processes.watching(), without_api_server(), without_monitors(logs), more_time:
                _init(
                    address=None,
                    include_dashboard=False,
                    object_store_memory=store_bytes or LEAST_STORE,
                    # Or Ray may take a device in /dev/vfio for a TPU, and ask Google's metadata address.
                    resources={"TPU": 0},
                    **options,
                )
            return
        except Overdue:  # Ray was interrupted anywhere, so this process cannot start it again
            processes.kill()
            raise
        except Exception as error:  # Ray's timeout is a plain Exception
            if not processes.seen:
                raise  # Ray has refused its settings, and would again
            ray.shutdown()  # resets this process, in case the start has failed after its node was up
            processes.kill()
            if attempt == _ATTEMPTS:
                raise
            print(f"note: attempt {attempt + 1} of {_ATTEMPTS} to start Ray: {reason(error)}", file=sys.stderr)


class _Processes:
    """The processes of one attempt to start Ray, with their descendants."""

    def __init__(self) -> None:
        self.seen: set[psutil.Process] = set()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Collect them during the block: afterwards, nothing leads to the agents of a raylet that has aborted."""
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(_WATCH_INTERVAL):
                self._add_descendants()

        watcher = threading.Thread(target=watch, daemon=True)
        watcher.start()
        try:
            with noting_processes(lambda pid: self.seen.add(psutil.Process(pid))):
                yield
        finally:
            ended.set()
            watcher.join()

    def kill(self) -> None:
        """Kill them all, and wait until they are gone."""
        for process in self.seen:
            with suppress(psutil.NoSuchProcess):
                process.suspend()  # or it could start another one unseen
        self._add_descendants()
        for process in self.seen:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(self.seen, timeout=_KILL_TIMEOUT)

    def _add_descendants(self) -> None:
        for process in tuple(self.seen):
            with suppress(psutil.NoSuchProcess):
                self.seen.update(process.children(recursive=True))
