"""Old functions for Kubernetes. Most took each option of a pod by itself."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from launch._internal.kubernetes import archive, nodes, transfer
from launch._internal.kubernetes.nodes import WorkerNodes
from launch._internal.kubernetes.render import render_run
from launch._internal.kubernetes.templates import ClusterOptions, Object, PodOptions

SPOT_LABELS = dict(nodes.SPOT_LABELS.values())


def prefer_spot(pod: Object, required: bool = False) -> None:
    """Let a pod run on the spot machines of all providers, and prefer or require them."""
    WorkerNodes(spot=True, spot_only=required).place(pod)


def avoid_spot(pod: Object) -> None:
    """Keep a pod off the spot machines."""
    WorkerNodes(spot=True).place_head(pod)


def check_options(given: dict[str, str | None]) -> None:
    """Raise a ConfigError for a value in the wrong format. The keys are options, such as `--memory`."""
    values = {option.removeprefix("--").replace("-", "_"): value for option, value in given.items()}
    unset: dict[str, Any] = dict.fromkeys(field.name for field in fields(PodOptions))
    PodOptions(**(unset | values))


def digests(folder: Path, names: Iterable[str]) -> dict[str, str]:
    """Return the SHA-256 of those files that a folder has."""
    return {name: archive.digest(folder / name) for name in names if (folder / name).is_file()}


def render(
    config_path: str,
    overrides: list[str],
    *,
    image: str,
    namespace: str,
    claim: str | None,
    memory: str | None,
    spot: bool,
    queue: str | None,
    auth: bool,
    retries: int,
    ttl: int | None,
    pods_per_replica: int = 1,
    plain: bool = False,
    network_policy: bool = True,
    service_account: str | None = None,
    image_pull_secret: str | None = None,
    max_replicas: int | None = None,
) -> None:
    """Print the objects of a run, as `zoray render` does."""
    pods = PodOptions(image, namespace, claim, memory or None, service_account, image_pull_secret)
    cluster = ClusterOptions(plain, queue, auth, network_policy, pods_per_replica, max_replicas)
    render_run(config_path, overrides, pods, cluster, nodes=WorkerNodes(spot=spot), retries=retries, ttl=ttl)


@dataclass
class VolumePod(transfer.VolumePod):
    """A pod that mounts the cluster's volume, with a field for each option."""

    image: str
    namespace: str
    claim: str
    memory: str | None = None
    name: str = ""
    service_account: str | None = None
    image_pull_secret: str | None = None

    def __post_init__(self) -> None:
        self.options = PodOptions(
            self.image, self.namespace, self.claim, self.memory, self.service_account, self.image_pull_secret
        )
