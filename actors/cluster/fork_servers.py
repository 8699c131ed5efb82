"""Keeps a fork server (`replica/fork_server.py`) on the machines of a Ray job, and has replicas start from it.

Ray's runtime environment `py_executable` puts the stand-in in place of Python. Each machine gives that command itself,
because its paths may differ from the coordinator's, and the job may have a virtual environment of its own.
"""

from __future__ import annotations

import os
import shlex
import sys
import time
from contextlib import suppress
from typing import Any

import psutil
import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster.preloaded import LIBRARIES
from actors.cluster.ray_private import WORKER_MODULES, can_watch_jobs, watch_job
from actors.cluster.remote import remote_class
from actors.replica import fork_server, stand_in

_OWN_PYTHON = ("py_executable", "container", "image_uri", "nsight", "_nsight", "rocprof_sys", "_rocprof_sys")
"""Keys of a runtime environment that start Python in a way of their own, which a fork would bypass."""

_IN_BACKGROUND = ("sh", "-c", '"$@" &', "sh")
"""Runs a command as an orphan. Ray kills the children of a worker that ends."""

_HIDING_VARIABLE = "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"
"""Lets Ray hide all GPUs from an actor that reserves none. The server's libraries would remember that."""

_SEEING_GPUS = {"env_vars": {_HIDING_VARIABLE: "0"}} if _HIDING_VARIABLE in os.environ else None
"""Runtime environment of the actor that starts a server. With any, a worker imports Ray twice before it begins."""

_LONGEST_OUTAGE = 80.0
"""Seconds for which a server outlasts a head that does not reply. By then, Ray has dropped its machine."""

_JOB_INTERVAL = 2.0
"""Seconds between two checks whether the job still runs."""


class ForkServers:
    """The fork servers of this process's Ray job.

    Args:
        embedded: Whether Ray has only this machine, and this process's environment.
    """

    def __init__(self, embedded: bool) -> None:
        self._embedded = embedded
        self._calls: dict[str, Any] = {}
        self._commands: dict[str, str | None] = {}

    def start(self, node: str) -> None:
        """Ask a machine of a cluster to start its server, once, and without waiting."""
        if not self.is_ready(node) and node not in self._calls:
            place = NodeAffinitySchedulingStrategy(node, soft=False)
            starters = remote_class(_Starter).options(num_cpus=0, scheduling_strategy=place, runtime_env=_SEEING_GPUS)
            starter = starters.remote()
            self._calls[node] = starter.start.remote()  # the actor ends after it

    def is_ready(self, node: str) -> bool:
        """Return whether `runtime_env` is known for a machine. Its server may still be importing."""
        return self._embedded or node in self._commands or not _may_fork()

    async def wait(self, node: str) -> None:
        """Start a machine's server, and wait until it is ready, or the machine has failed."""
        self.start(node)
        if node in self._calls:
            try:
                self._commands[node] = await self._calls[node]
            except RayError:  # the replica starts as a plain worker, and reports what is wrong with the machine
                self._calls.pop(node, None)

    def runtime_env(self, node: str) -> dict[str, str]:
        """Return what makes an actor on this machine a fork: nothing, unless it is ready and has a server."""
        command = _Starter().start() if self._embedded and _may_fork() else self._commands.get(node)
        return {} if command is None else {"py_executable": command}


class _Starter:
    """Starts the server of the machine that it runs on."""

    def start(self) -> str | None:
        """Start the job's server unless one runs. Return the command of its stand-ins, or None if there can be none."""
        if not fork_server.is_supported() or not can_watch_jobs():
            return None
        context = ray.get_runtime_context()
        address = os.environ.get(fork_server.ADDRESS_VARIABLE)
        if address is None or not fork_server.is_running(address):
            address = f"zoray-{context.get_job_id()}-{context.get_node_id()}"
            with suppress(OSError):  # it runs already. Otherwise each replica warns that it has none
                # Ray's modules wait for the first worker: a driver's environment lacks the job's id.
                server, lifeline = fork_server.start_server(address, LIBRARIES, WORKER_MODULES, wrapper=_IN_BACKGROUND)
                try:
                    keeper = fork_server.python_command(
                        f"{__name__}:wait_for_end", context.gcs_address, context.get_job_id()
                    )
                    fork_server.start_quietly([*_IN_BACKGROUND, *keeper], lifeline).wait()
                finally:
                    os.close(lifeline)
                    server.wait()  # for its shell
        return shlex.join([sys.executable, "-P", stand_in.__file__, address])


def wait_for_end(gcs_address: str, job: str) -> None:
    """Return when a job or this machine's raylet has ended. The process that calls this holds a server's lifeline.

    The server cannot ask Ray itself: gRPC does not survive a fork.

    Raises:
        RayError: Ray's head does not reply.
    """
    is_alive = watch_job(gcs_address, job)
    raylet = psutil.Process(int(os.environ.get("RAY_RAYLET_PID", os.getpid())))  # a driver's environment lacks it
    heard = time.monotonic()
    while raylet.is_running() and raylet.status() != psutil.STATUS_ZOMBIE:
        try:
            if not is_alive():
                return
            heard = time.monotonic()
        except RayError:
            if time.monotonic() - heard >= _LONGEST_OUTAGE:
                raise
        time.sleep(_JOB_INTERVAL)


def _may_fork() -> bool:
    runtime_env = ray.get_runtime_context().runtime_env
    return not any(runtime_env.get(key) for key in _OWN_PYTHON)
