"""The YAML templates of a run's objects, and access to their parts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, cast

from zoray._core.config.yaml12 import parse_all

Object = dict[str, Any]
"""A Kubernetes object, or a part of one."""

VOLUME = Path("/zoray")
"""Where pods mount the shared volume. It is their working directory."""

METRICS_PORT = 9464
"""The port `zoray-metrics` of the templates."""

TEMPLATE = Path(__file__).with_name("rayjob.yaml")
"""A link to k8s/base/run/rayjob.yaml. The other templates are beside it."""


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
