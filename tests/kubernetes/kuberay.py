"""The pods that KubeRay's operator would make of a RayJob, as far as its documentation says. It cannot be had here."""

from __future__ import annotations

import copy
from typing import Any

from tests.support.crds import schemaless_crd

RAY_CLUSTERS = schemaless_crd("RayCluster", "ray.io")
"""Lets the API server store a RayCluster, which Ray's autoscaler reads and patches."""


def pod_of(job: Any, role: str, token: str, *options: str, suffix: str = "") -> Any:
    """The "head" or a "worker": its template, with `ray start` as its command and the token in its environment."""
    cluster = job["spec"]["rayClusterSpec"]
    assert cluster["authOptions"] == {"mode": "token"}
    group = cluster["headGroupSpec"] if role == "head" else cluster["workerGroupSpecs"][0]
    pod = {"apiVersion": "v1", "kind": "Pod", **copy.deepcopy(group["template"])}
    run = job["metadata"]["name"]
    name = f"{run}-{role}{suffix}"
    group_name = group.get("groupName", "headgroup")
    pod["metadata"].update(name=name, namespace=job["metadata"]["namespace"])
    pod["metadata"]["labels"] |= {"ray.io/cluster": run, "ray.io/node-type": role, "ray.io/group": group_name}
    container = pod["spec"]["containers"][0]
    parameters = [f"--{key}={value}" for key, value in group["rayStartParams"].items()]
    container["command"] = ["ray", "start", "--block", *options, *parameters]
    container["env"] += _variables(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=token)
    container["env"] += _variables(RAY_CLOUD_INSTANCE_ID=name, RAY_NODE_TYPE_NAME=group_name)
    return pod


def head_with_autoscaler(job: Any, token: str) -> list[Any]:
    """The RayCluster, the autoscaler's rights, and last the head with its second container. They need RAY_CLUSTERS."""
    name = job["metadata"]["name"]
    namespace = job["metadata"]["namespace"]
    metadata = {"name": name, "namespace": namespace}
    spec = job["spec"]["rayClusterSpec"]
    head = pod_of(job, "head", token, "--head", "--no-monitor")
    (ray,) = head["spec"]["containers"]
    ray["env"] += _variables(RAY_enable_autoscaler_v2="true")

    options = spec["autoscalerOptions"]
    start = f"ray kuberay-autoscaler --cluster-name {name} --cluster-namespace {namespace}"
    autoscaler = {"name": "autoscaler", "image": ray["image"], "command": ["/bin/bash", "-c", "--"]}
    autoscaler |= {key: options[key] for key in ("args", "resources", "securityContext")}
    autoscaler["env"] = options["env"] + _variables(
        KUBERAY_GEN_AUTOSCALER_START_CMD=start,
        RAY_HEAD_POD_NAME=head["metadata"]["name"],
        RAY_AUTH_MODE="token",
        RAY_AUTH_TOKEN=token,
        PYTHONPATH="/zoray",  # for the tests' sitecustomize.py
    )
    autoscaler["volumeMounts"] = [*options["volumeMounts"], {"name": "zoray", "mountPath": "/zoray"}]
    head["spec"]["containers"].append(autoscaler)
    head["spec"]["serviceAccountName"] = name

    rbac = {"apiVersion": "rbac.authorization.k8s.io/v1", "metadata": metadata}
    rule = {"apiGroups": ["", "ray.io"], "resources": ["pods", "rayclusters"], "verbs": ["get", "list", "patch"]}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name}
    return [
        {"apiVersion": "ray.io/v1", "kind": "RayCluster", "metadata": metadata, "spec": spec},
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata},
        rbac | {"kind": "Role", "rules": [rule]},
        rbac | {"kind": "RoleBinding", "roleRef": role, "subjects": [{"kind": "ServiceAccount", **metadata}]},
        head,
    ]


def _variables(**values: str) -> list[Any]:
    return [{"name": name, "value": value} for name, value in values.items()]
