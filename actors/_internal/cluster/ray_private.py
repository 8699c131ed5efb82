"""All uses of `ray._private`, each for something that Ray has no option or public function for.

Any release of Ray may break them, so pyproject.toml caps its version. Check this module before you raise the cap.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any
from unittest.mock import patch

WORKER_MODULES = ("ray._private.node", "actors._internal.cluster.claims")
"""What a worker imports of Ray. Ray reads its environment then, so a fork server that has them serves one job."""

_AGENT_PORTS = ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port", "runtime_env_agent_port")

_HEAD_TIMEOUT = 30.0
"""Seconds without a reply after which Ray's head counts as gone."""


def free_resources() -> dict[str, dict[str, float]]:
    """Return what is free on each machine, by its id. It takes milliseconds for a cluster of any size."""
    from ray._private.state import available_resources_per_node

    return dict(available_resources_per_node())  # type: ignore[no-untyped-call]


def draining_nodes() -> Collection[str]:
    """Return the ids of the machines that are about to be taken away."""
    from ray._private.state import state

    return state.get_draining_nodes() if hasattr(state, "get_draining_nodes") else {}


def listen_on_loopback() -> None:
    """Apply `RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0` to this process, which read the variable when it imported Ray."""
    from ray._private import ray_constants

    ray_constants.ENABLE_RAY_CLUSTER = False


def without_api_server() -> AbstractContextManager[object]:
    """Start head nodes without an API server during the block.

    Without a dashboard, that server has one job: usage statistics. Even when those are off, it asks the clouds'
    metadata addresses where it runs.
    """

    def start_nothing(node: Any, **_: object) -> None:
        node._webui_url = ""  # what Ray sets when there is no dashboard

    return patch("ray._private.node.Node.start_api_server", start_nothing)


@contextmanager
def without_monitors(logs: bool = False) -> Iterator[None]:
    """Start nodes without the autoscaler's monitor, and with an agent that exports no metrics, during the block.

    A monitor is a Python process that takes a second to start, and a Ray on one machine has no use for it.

    Args:
        logs: Whether to keep the monitor that sends the workers' output to the driver.
    """
    with ExitStack() as patches:
        for name in ("start_monitor",) if logs else ("start_monitor", "start_log_monitor"):
            patches.enter_context(patch(f"ray._private.node.Node.{name}", lambda *_: None))
        patches.enter_context(patch("ray._private.utils.get_dashboard_dependency_error", ImportError))
        yield


@contextmanager
def noting_processes(note: Callable[[int], None]) -> Iterator[None]:
    """Call `note` with the id of each process that Ray starts from this one during the block.

    A `ray.init` that fails leaves them running, and returns nothing by which to find them.
    """
    from ray._private import services

    start = services.start_ray_process

    def start_and_note(*arguments: Any, **options: Any) -> Any:
        started = start(*arguments, **options)
        note(started.process.pid)
        return started

    with patch.object(services, "start_ray_process", start_and_note):
        yield


def waiting_for_raylet(timeout: float) -> AbstractContextManager[object]:
    """Give a raylet that starts during the block `timeout` seconds more than Ray's fixed 30, unless it dies.

    Its agents are given free ports: a raylet aborts if they take 15 s to choose their own.
    """
    from ray._private import services
    from ray._private.node import Node

    start: Any = Node.start_ray_processes
    get_node: Any = services.get_node

    def start_and_wait(node: Any) -> None:
        with ExitStack() as listeners:  # all at once, so that the ports differ
            for name in _AGENT_PORTS:
                listener = listeners.enter_context(socket.create_server(("127.0.0.1", 0)))
                setattr(node._ray_params, name, listener.getsockname()[1])
        start_process: Any = services.start_ray_process

        def start_with_port(command: list[str], process_type: str, **options: Any) -> Any:
            if process_type == "raylet":  # Ray gives this port to the agent alone, and the raylet would wait for it
                command = [*command, f"--dashboard_agent_listen_port={node._ray_params.dashboard_agent_listen_port}"]
            return start_process(command, process_type, **options)

        with patch.object(services, "start_ray_process", start_with_port):
            start(node)
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline and not node.dead_processes():
            with suppress(RuntimeError):  # it has not registered yet
                get_node(node.gcs_address, node.node_id)
                return
            time.sleep(0.1)

    return patch.object(Node, "start_ray_processes", start_and_wait)


def without_client_server() -> AbstractContextManager[object]:
    """Start head nodes without the server of Ray Client during the block."""
    return patch("ray._private.node.Node.start_ray_client_server", lambda *_, **__: None)


def without_raylet_messages() -> AbstractContextManager[object]:
    """Keep a Ray that connects during the block from printing its "(raylet)" messages.

    They report every dead process and machine, some with pages of a raylet's state. The run reports these in one line,
    and Ray's logs keep the rest. `log_to_driver` does not cover them.
    """
    return patch("ray._private.worker.listen_error_messages", lambda *_: None)


def logs_folder() -> str:
    """Return the folder of Ray's logs on this machine. The dashboard serves its files."""
    from ray._private.worker import global_worker

    node: Any = global_worker.node
    return str(node.get_logs_dir_path())


def watch_job(gcs_address: str, job: str) -> Callable[[], bool]:
    """Return a function that checks whether a job runs, for a process that is neither a driver nor a worker.

    The public state API needs the dashboard, and `ray.init` would start another job.
    """
    from ray._raylet import GcsClient  # type: ignore[attr-defined]

    head = GcsClient(address=gcs_address)

    def is_alive() -> bool:
        jobs = head.get_all_job_info(
            job_or_submission_id=job,
            skip_submission_job_info_field=True,
            skip_is_running_tasks_field=True,
            timeout=_HEAD_TIMEOUT,
        )
        return any(not entry.is_dead for entry in jobs.values())

    return is_alive
