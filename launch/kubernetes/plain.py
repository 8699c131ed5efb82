"""A run without KubeRay: the pods of its RayJob in a Job and a Deployment. `launch/plain.yaml` has the rest.

What KubeRay's operator would do for the pods, `launch.kubernetes.head` and `launch.kubernetes.worker` do in them.
"""

from __future__ import annotations

import shlex

from launch.kubernetes.templates import VOLUME, Object, container, head_group, read_template, worker_group
from launch.runtime._scheduled import JOB_VARIABLE

_UNUSED_PORTS = ("dashboard", "client")
"""Ports of a RayJob's head that a plain head lacks. It needs no job server, because its pod runs the command itself."""


def plain_objects(ray_job: Object, *, auth: bool, retries: int, ttl: int | None, pods_per_replica: int) -> list[Object]:
    """Return the objects that run what a RayJob would. They take its pod templates over, and change them."""
    name = ray_job["metadata"]["name"]
    objects = read_template("plain.yaml", name)
    if account := head_group(ray_job)["template"]["spec"].get("serviceAccountName"):
        objects = _with_account(objects, account)
    if not _has_volume(head_group(ray_job)["template"]):
        objects = _with_secret(objects, f"{name}-pods")
    spec_of = {described["kind"]: described["spec"] for described in objects if "spec" in described}

    train = shlex.split(ray_job["spec"]["entrypoint"])
    head = _pod(head_group(ray_job), name, "head", auth)
    container(head)["command"] += [f"--config={train[-1]}", f"--pods-per-replica={pods_per_replica}", "--", *train]
    container(head)["ports"] = [port for port in container(head)["ports"] if port["name"] not in _UNUSED_PORTS]
    container(head)["env"] += [
        {"name": "RAY_ADDRESS", "value": "auto"},
        _field("ZORAY_JOB_UID", "metadata.labels['batch.kubernetes.io/controller-uid']"),
    ]
    # The run's lock names its host. So a new head need not wait for the lock of a killed one to grow stale.
    head["spec"]["hostname"] = f"{name}-head"
    spec_of["Job"].update(backoffLimit=retries, template=head)
    if ttl is not None:
        spec_of["Job"]["ttlSecondsAfterFinished"] = ttl

    worker = _pod(worker_group(ray_job), name, "worker", auth)
    worker["spec"]["restartPolicy"] = "Always"
    # A worker has no Ray while it waits for a head. It watches its raylet itself.
    del container(worker)["startupProbe"], container(worker)["livenessProbe"]
    spec_of["Deployment"]["template"] = worker
    return objects


def _with_account(objects: list[Object], account: str) -> list[Object]:
    """Bind the run's Role to the user's account. That is not among the objects, which are deleted with the run."""
    (binding,) = (described for described in objects if described["kind"] == "RoleBinding")
    binding["subjects"][0]["name"] = account
    return [described for described in objects if described["kind"] != "ServiceAccount"]


def _has_volume(pod: Object) -> bool:
    return any("persistentVolumeClaim" in volume for volume in pod["spec"]["volumes"])


def _with_secret(objects: list[Object], name: str) -> list[Object]:
    """Add the Secret of `launch.kubernetes._pod_files`. It names no data, so applying it again removes none."""
    (role,) = (described for described in objects if described["kind"] == "Role")
    rule = {"apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get", "patch"]}
    role["rules"].append(rule)
    return [{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}, *objects]


def _pod(group: Object, name: str, role: str, auth: bool) -> Object:
    """Return a group's pod template, which runs `zoray pod ROLE` with the group's options of `ray start`."""
    pod: Object = group["template"]
    pod["metadata"]["labels"]["app.kubernetes.io/component"] = role
    pod["spec"].setdefault("serviceAccountName", f"{name}-pods")
    pod["spec"]["automountServiceAccountToken"] = True
    options = {**group["rayStartParams"], "node-ip-address": "$(POD_IP)"}
    container(pod)["command"] = ["zoray", "pod", role, name, *(f"--ray=--{key}={options[key]}" for key in options)]
    if not _has_volume(pod):
        container(pod)["command"].append("--secret")
    environment = container(pod)["env"]
    next(variable for variable in environment if variable["name"] == JOB_VARIABLE)["value"] = f"job/{name}"
    environment.append(_field("POD_IP", "status.podIP"))
    environment.append({"name": "RAY_AUTH_MODE", "value": "token" if auth else "disabled"})
    if auth:
        # The head makes the token, so no manifest contains it. Whoever mounts the volume can change the run anyway.
        environment.append({"name": "RAY_AUTH_TOKEN_PATH", "value": str(VOLUME / ".pods" / name / "token")})
    return pod


def _field(variable: str, path: str) -> Object:
    return {"name": variable, "valueFrom": {"fieldRef": {"fieldPath": path}}}
