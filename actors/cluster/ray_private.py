"""All uses of Ray's private parts, each for something that Ray has no option or public function for.

Any release of Ray may remove them, so each is optional: `find` warns of a missing one, and the run goes on without it.
`make lowest newest` checks that the oldest and the newest Ray have them all.
"""

from __future__ import annotations

import inspect
import logging
import os
import socket
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from zoray.system.borrowed import find, replacing, warn_of_missing

WORKER_MODULES = ("ray._private.node", "actors.cluster.claims")
"""What a worker imports of Ray. Ray reads its environment then, so a fork server that has them serves one job."""

_AGENT_PORTS = ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port", "runtime_env_agent_port")

_HEAD_TIMEOUT = 30.0
"""Seconds without a reply after which Ray's head counts as gone."""

_NEVER_PACKED = (".git", ".venv", "venv", "__pycache__")
"""What Ray leaves out of every working directory."""

_SLOWER = "Ray starts more slowly"
_NO_NOTES = "replicas cannot tell their progress, and slow work needs a longer stall_timeout"


def _do_nothing(*_: object, **__: object) -> None:
    pass


def free_by_machine() -> dict[str, dict[str, float]] | None:
    """Return what is free on each machine, by its id, or None if Ray does not tell. It takes milliseconds."""
    available = find("ray._private.state:available_resources_per_node", "replicas may be tried on full machines")
    return None if available is None else dict(available())


def draining_nodes() -> Collection[str]:
    """Return the ids of the machines that are about to be taken away."""
    draining = find("ray._private.state:state.get_draining_nodes", "replicas stay on machines that drain")
    return set() if draining is None else set(draining())


def gpus_at(address: str) -> int:
    """Return the GPUs of a cluster's live machines. Joining it for that would fix this job's runtime environment."""
    loss = "a run takes GPUs only with gpus_per_replica"
    resolve = find("ray._private.services:canonicalize_bootstrap_address_or_die", loss)
    client = find("ray._raylet:GcsClient", loss)
    if not (resolve and client):
        return 0
    nodes = client(address=resolve(address)).get_all_node_info(timeout=_HEAD_TIMEOUT).values()
    return int(sum(node.resources_total.get("GPU", 0) for node in nodes if node.state == node.ALIVE))


def kuberay_node_types(cluster: str, namespace: str) -> dict[str, Any]:
    """Return the node types of a RayCluster as its autoscaler reads them, or none if it has no autoscaler."""
    import requests

    loss = "a run does not count the GPUs that the autoscaler may add"
    kuberay = "ray.autoscaler._private.kuberay"
    client = find(f"{kuberay}.node_provider:KubernetesHttpApiClient", loss)
    types_of = find(f"{kuberay}.autoscaling_config:_generate_available_node_types_from_ray_cr_spec", loss)
    if not (client and types_of):
        return {}
    try:
        spec = client(namespace).get(f"rayclusters/{cluster}")["spec"]
    except requests.RequestException:  # only the head of an autoscaler has the right to ask
        return {}
    return dict(types_of(spec)) if spec.get("enableInTreeAutoscaling") else {}


def channel_to(address: str, options: Collection[tuple[str, int]]) -> Any:
    """Return a gRPC channel to one of Ray's servers, with the cluster's TLS and token, or None if Ray offers none."""
    connect = find("ray._private.grpc_utils:init_grpc_channel", "a silent machine is noticed only after a minute")
    return None if connect is None else connect(address, options)


def put_note(key: str, note: bytes | str) -> None:
    """Keep a note in the head's key-value store. An actor can leave one there while it cannot reply."""
    if put := find("ray.experimental.internal_kv:_internal_kv_put", _NO_NOTES):
        put(key, note)


def get_note(key: str) -> bytes | None:
    """Return what `put_note` has kept, or None."""
    get = find("ray.experimental.internal_kv:_internal_kv_get", _NO_NOTES)
    note: bytes | None = get(key) if get else None
    return note


def delete_note(key: str) -> None:
    """Remove what `put_note` has kept."""
    if delete := find("ray.experimental.internal_kv:_internal_kv_del", _NO_NOTES):
        delete(key)


def id_of(actor: Any) -> str | None:
    """Return the id of a handle's actor, as its runtime context has it, or None if Ray does not tell."""
    if not hasattr(actor, "_actor_id"):
        warn_of_missing("ray.actor:ActorHandle._actor_id", _NO_NOTES)
        return None
    return str(actor._actor_id.hex())


def only_on(node: str) -> Any:
    """Return a scheduling strategy for one machine. If other work has just taken its room, the actor fails at once."""
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    if "_fail_on_unavailable" in inspect.signature(NodeAffinitySchedulingStrategy).parameters:
        return NodeAffinitySchedulingStrategy(node, soft=False, _fail_on_unavailable=True)
    name = "ray.util.scheduling_strategies:NodeAffinitySchedulingStrategy._fail_on_unavailable"
    warn_of_missing(name, "a replica whose room other work has taken waits for it, until its start times out")
    return NodeAffinitySchedulingStrategy(node, soft=False)


def listen_on_loopback() -> None:
    """Apply `RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0` to this process, which read the variable when it imported Ray."""
    loss = "Ray may listen on the network"
    if find("ray._private.ray_constants:ENABLE_RAY_CLUSTER", loss):
        find("ray._private.ray_constants", loss).ENABLE_RAY_CLUSTER = False


def demand_token() -> None:
    """Turn token authentication on for a Ray that starts here, unless the user has chosen. Newer ones do so anyway."""
    read_settings = find("ray._raylet:Config.initialize", "Ray's default decides whether it demands a token")
    if read_settings is not None and "RAY_AUTH_MODE" not in os.environ:
        os.environ["RAY_AUTH_MODE"] = "token"
        read_settings("")  # this process has read them when it imported Ray


def without_api_server() -> AbstractContextManager[object]:
    """Start head nodes without an API server during the block.

    Without a dashboard, that server has one job: usage statistics. Even when those are off, it asks the clouds'
    metadata addresses where it runs.
    """

    def start_nothing(node: Any, **_: object) -> None:
        node._webui_url = ""  # what Ray sets when there is no dashboard

    return replacing("ray._private.node:Node.start_api_server", start_nothing, "it may ask metadata addresses")


@contextmanager
def without_monitors(logs: bool = False) -> Iterator[None]:
    """Start nodes without the autoscaler's monitor, and with an agent that exports no metrics, during the block.

    A monitor is a Python process that takes a second to start, and a Ray on one machine has no use for it.

    Args:
        logs: Whether to keep the monitor that sends the workers' output to the driver.
    """
    with ExitStack() as patches:
        for name in ("start_monitor",) if logs else ("start_monitor", "start_log_monitor"):
            patches.enter_context(replacing(f"ray._private.node:Node.{name}", _do_nothing, _SLOWER))
        patches.enter_context(replacing("ray._private.utils:get_dashboard_dependency_error", ImportError, _SLOWER))
        yield


def noting_processes(note: Callable[[int], None]) -> AbstractContextManager[object]:
    """Call `note` with the id of each process that Ray starts from this one during the block.

    A `ray.init` that fails leaves them running, and returns nothing by which to find them.
    """
    loss = "a start of Ray that fails is not tried again"
    start = find("ray._private.services:start_ray_process", loss)

    def start_and_note(*arguments: Any, **options: Any) -> Any:
        started = start(*arguments, **options)
        note(started.process.pid)
        return started

    return replacing("ray._private.services:start_ray_process", start_and_note, loss)


def waiting_for_raylet(timeout: float) -> AbstractContextManager[object]:
    """Give a raylet that starts during the block `timeout` seconds more than Ray's fixed 30, unless it dies.

    Its agents are given free ports: a raylet aborts if they take 15 s to choose their own.
    """
    loss = "a slow raylet gets no more time"
    start = find("ray._private.node:Node.start_ray_processes", loss)
    get_node = find("ray._private.services:get_node", loss)
    if get_node is None:
        return nullcontext()

    def start_and_wait(node: Any) -> None:
        with ExitStack() as listeners:  # all at once, so that the ports differ
            for name in _AGENT_PORTS:
                listener = listeners.enter_context(socket.create_server(("127.0.0.1", 0)))
                setattr(node._ray_params, name, listener.getsockname()[1])
        start_process = find("ray._private.services:start_ray_process", loss)

        def start_with_port(command: list[str], process_type: str, **options: Any) -> Any:
            # Ray gives this port to the agent alone, and the raylet would wait for it. Older ones lack the flag.
            if process_type == "raylet":
                flag = "dashboard_agent_listen_port"
                command = [*command, f"--undefok={flag}", f"--{flag}={getattr(node._ray_params, flag)}"]
            return start_process(command, process_type, **options)

        with replacing("ray._private.services:start_ray_process", start_with_port, loss):
            start(node)
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline and not node.dead_processes():
            with suppress(RuntimeError):  # it has not registered yet
                get_node(node.gcs_address, node.node_id)
                return
            time.sleep(0.1)

    return replacing("ray._private.node:Node.start_ray_processes", start_and_wait, loss)


def without_client_server() -> AbstractContextManager[object]:
    """Start head nodes without the server of Ray Client during the block."""
    return replacing("ray._private.node:Node.start_ray_client_server", _do_nothing, "the head also serves Ray Client")


def without_raylet_messages() -> AbstractContextManager[object]:
    """Keep a Ray that connects during the block from printing its "(raylet)" messages.

    They report every dead process and machine, some with pages of a raylet's state. The run reports these in one line,
    and Ray's logs keep the rest. `log_to_driver` does not cover them.
    """
    return replacing("ray._private.worker:listen_error_messages", _do_nothing, "Ray prints its own reports of faults")


def without_data_autoscaler() -> AbstractContextManager[object]:
    """Keep Ray Data from asking for machines during the block.

    The cluster has one request to its autoscaler. Ray Data would leave an actor on the head that replaces it every
    20 s, for as long as the cluster lives, and so withdraws what the runs have asked for.
    """
    import ray
    from ray.data import ExecutionResources

    def all_resources() -> Any:
        return ExecutionResources.from_resource_dict(ray.cluster_resources())

    idle = SimpleNamespace(
        try_trigger_scaling=_do_nothing, on_executor_shutdown=_do_nothing, get_total_resources=all_resources
    )
    name = "ray.data._internal.execution.streaming_executor:create_cluster_autoscaler"
    return replacing(name, lambda *_, **__: idle, "Ray Data replaces the runs' requests for machines")


def packed_paths(folder: Path, excludes: Collection[str]) -> set[Path]:
    """Return what Ray's client uploads of a working directory, or nothing if Ray does not tell.

    It leaves out the patterns `excludes`, and those of each .gitignore and .rayignore.
    """
    loss = "inputs within --working-dir may be uploaded twice"
    walk = find("ray._private.runtime_env.packaging:_dir_travel", loss)
    matcher = find("ray._private.runtime_env.packaging:_get_excludes", loss)
    packed: set[Path] = set()
    if walk and matcher:
        options = {
            "logger": logging.Logger("unheard", logging.ERROR),
            "include_gitignore": os.environ.get("RAY_RUNTIME_ENV_IGNORE_GITIGNORE") != "1",
        }
        with suppress(OSError, ValueError):  # the upload itself says what cannot be read
            walk(folder, [matcher(folder, [*_NEVER_PACKED, *excludes])], packed.add, **options)
    return packed


def logs_folder() -> str:
    """Return the folder of Ray's logs on this machine. The dashboard serves its files.

    Raises:
        FileNotFoundError: Ray does not tell.
    """
    folder = find("ray._private.worker:global_worker.node.get_logs_dir_path", "the dashboard lacks the run's files")
    if folder is None:
        raise FileNotFoundError("the folder of Ray's logs is not known")
    return str(folder())


def can_watch_jobs() -> bool:
    """Return whether `watch_job` works."""
    return find("ray._raylet:GcsClient", "replicas start more slowly") is not None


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
