"""The YAML templates of a run's objects, access to their parts, and the options of the commands that fill them."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from zoray.errors import ConfigError
from zoray.run_file.yaml12 import parse_all

Object = dict[str, Any]
"""A Kubernetes object, or a part of one."""

VOLUME = Path("/zoray")
"""Where pods mount the shared volume. It is their working directory."""

METRICS_PORT = 9464
"""The port `zoray-metrics` of the templates."""

TEMPLATE = Path(__file__).with_name("rayjob.yaml")
"""A link to k8s/base/run/rayjob.yaml. The other templates are beside it."""


_OBJECT_NAME = r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?"
_SIZE = r"\d*\.?\d+(k|Ki|[MGT]i?)"

OPTION_FORMATS = {
    "--image": (r"(?![/:])[^\s\\]*[^\s\\/:]", "set --image or ZORAY_IMAGE to a name such as registry.example/zoray:1"),
    "--namespace": (r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?", "write a name that `kubectl get namespaces` lists"),
    "--storage-claim": (_OBJECT_NAME, "write a name that `kubectl get pvc` lists"),
    "--service-account": (_OBJECT_NAME, "write a name that `kubectl get serviceaccounts` lists"),
    "--image-pull-secret": (_OBJECT_NAME, "write a name that `kubectl get secrets` lists"),
    "--memory": (_SIZE, "write a number and a unit, such as 16Gi or 2500Mi"),
    "--head-memory": (_SIZE, "write a number and a unit, such as 4Gi"),
    "--disk": (_SIZE, "write a number and a unit, such as 100Gi"),
}
"""The pattern that an option must match, and the advice if it does not."""

_UNITS = {"m": 1e-3, "": 1, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}


def _check_format(option: str, value: str | None) -> None:
    pattern, advice = OPTION_FORMATS[option]
    if value is not None and not re.fullmatch(pattern, value):
        raise ConfigError(f"{value!r} has the wrong format.", where=option, advice=advice)


def amount(quantity: str) -> float:
    """Return the CPUs or bytes of a quantity of Kubernetes, such as 250m or 2Gi."""
    number = quantity.rstrip("mkKMGTi")
    return float(number) * _UNITS[quantity.removeprefix(number)]


@dataclass(frozen=True)
class PodOptions:
    """The options for any pod. A wrong format is a ConfigError: Kubernetes would accept `16` as 16 bytes of memory."""

    image: str
    namespace: str
    storage_claim: str | None
    memory: str | None
    service_account: str | None
    image_pull_secret: str | None
    disk: str | None = None

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            _check_format(f"--{name.replace('_', '-')}", value)

    def give_credentials(self, pod: Object) -> None:
        """Let a pod reach a bucket and pull its image. Without an account, KubeRay gives each head a random new one."""
        if self.service_account:
            pod["spec"]["serviceAccountName"] = self.service_account
        if self.image_pull_secret:
            pod["spec"]["imagePullSecrets"] = [{"name": self.image_pull_secret}]


@dataclass(frozen=True)
class ClusterOptions:
    """The options for pods that form a cluster, as those of a guest do not."""

    plain: bool = False
    queue: str | None = None
    auth: bool = True
    network_policy: bool = True
    pods_per_replica: int = 1
    max_replicas: int | None = None
    any_zone: bool = False
    wait: int | None = None
    head_memory: str | None = None
    head_on_gpu_nodes: bool = False

    def __post_init__(self) -> None:
        _check_format("--head-memory", self.head_memory)


def read_template(file: str, name: str) -> list[Object]:
    """Return the objects of a template in `launch/`, for the run of this name."""
    text = TEMPLATE.with_name(file).read_text().replace("first-run", name)
    # Through JSON, so that parts that YAML's anchors share can be changed one by one.
    return list(json.loads(json.dumps(parse_all(text))))


def read_ray_job(name: str, image: str, claim: str | None) -> Object:
    """Return the RayJob of `k8s/base/run/rayjob.yaml`, with this image and volume claim in all its pods.

    Without a claim, each pod has an empty folder of its own there.
    """
    (job,) = read_template(TEMPLATE.name, name)
    for group in (head_group(job), worker_group(job)):
        container(group["template"])["image"] = image
        for volume in group["template"]["spec"]["volumes"]:
            if volume.pop("persistentVolumeClaim", None):
                volume |= {"persistentVolumeClaim": {"claimName": claim}} if claim else {"emptyDir": {}}
    return job


def head_group(job: Object) -> Object:
    """Return the head of a RayJob: its pod template and its options of `ray start`."""
    return cast(Object, job["spec"]["rayClusterSpec"]["headGroupSpec"])


def worker_group(job: Object) -> Object:
    """Return the workers of a RayJob: their number, their pod template and their options of `ray start`."""
    return cast(Object, job["spec"]["rayClusterSpec"]["workerGroupSpecs"][0])


def container(pod: Object) -> Object:
    """Return the one container of a pod or a pod template."""
    return cast(Object, pod["spec"]["containers"][0])


def from_field(variable: str, path: str) -> Object:
    """Return an environment variable that has the value of one of the pod's fields."""
    return {"name": variable, "valueFrom": {"fieldRef": {"fieldPath": path}}}
