"""The GPUs that Ray's autoscaler may add. Ray does not publish its node types, so only the head can tell them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from actors.cluster.ray_private import kuberay_node_types
from zoray.run_file.yaml12 import read_document

_LAUNCHER_FILE = "~/ray_bootstrap_config.yaml"
"""Where `ray up` leaves a cluster's configuration on its head, with the resources of each type filled in."""

_NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def most_gpus() -> int:
    """Return the GPUs of the most workers that this head's autoscaler may have, or 0 if there is no autoscaler."""
    types = _node_types().values()
    return int(sum((kind.get("resources") or {}).get("GPU", 0) * kind.get("max_workers", 0) for kind in types))


def _node_types() -> Mapping[str, Any]:
    cluster = os.environ.get("RAY_CLUSTER_NAME")  # KubeRay sets it in each pod
    if cluster and _NAMESPACE_FILE.exists():
        return kuberay_node_types(cluster, _NAMESPACE_FILE.read_text())
    path = Path(_LAUNCHER_FILE).expanduser()
    settings = read_document(path).data if path.exists() else {}
    limit = {"max_workers": settings.get("max_workers", 0)}
    return {name: limit | kind for name, kind in settings.get("available_node_types", {}).items()}
