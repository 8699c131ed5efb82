"""Counts a cluster's GPUs through its dashboard, for a run file that leaves them open."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from functools import partial
from typing import Any

from launch.jobs.job_client import JobServer
from launch.jobs.room import entries
from launch.runtime.gpus import gpu_keys
from zoray.errors import ZorayError

_NODE_GROUP = "ray.io/node-group"
"""Label of the machines that KubeRay or `ray up` has started. Only such a cluster can have an autoscaler."""

_UPLOADS = ("working_dir", "py_modules")
"""Parts of a runtime environment that may hold secrets until the run file has said which to leave out."""


def keys_on_cluster(server: JobServer, runtime_env: Mapping[str, Any], keys: Mapping[str, Any]) -> dict[str, int]:
    """Return what `gpu_keys` does for a cluster. `runtime_env` is that of the run's job."""
    return gpu_keys(keys, partial(_count, server, runtime_env))


def _count(server: JobServer, runtime_env: Mapping[str, Any], needed: int) -> int:
    try:
        nodes = entries(partial(server.dashboard.json, "GET"), "nodes", "ALIVE")
    except (ZorayError, LookupError, TypeError):  # a proxy may pass only the job server's paths
        server.runs()  # it raises if the server itself is at fault
        return _unknown("Ray's dashboard does not list the cluster's GPUs")
    live = int(sum(node["resources_total"].get("GPU", 0) for node in nodes))
    if live >= needed or not any(_NODE_GROUP in (node.get("labels") or ()) for node in nodes):
        return live
    without_uploads = {key: value for key, value in runtime_env.items() if key not in _UPLOADS}
    output, _ = server.run_command("job", "gpus", runtime_env=without_uploads)
    reply = re.search(r"^(\d+) GPUs$", output, re.MULTILINE)
    return max(live, int(reply[1])) if reply else _unknown("The head does not tell which GPUs its autoscaler may add")


def _unknown(cause: str) -> int:
    logging.getLogger(__name__).warning("%s, so this run computes on CPUs. For GPUs, add gpus_per_replica=1", cause)
    return 0
