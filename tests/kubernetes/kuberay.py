"""The pods that KubeRay's operator would make of a RayJob, as far as its documentation says. It cannot be had here."""

from __future__ import annotations

from typing import Any


def pod_of(job: Any, role: str, token: str, *options: str) -> Any:
    """The "head" or a "worker": its template, with `ray start` as its command and the token in its environment."""
    cluster = job["spec"]["rayClusterSpec"]
    assert cluster["authOptions"] == {"mode": "token"}
    group = cluster["headGroupSpec"] if role == "head" else cluster["workerGroupSpecs"][0]
    pod = {"apiVersion": "v1", "kind": "Pod", **group["template"]}
    pod["metadata"].update(name=f"{job['metadata']['name']}-{role}", namespace=job["metadata"]["namespace"])
    container = pod["spec"]["containers"][0]
    parameters = [f"--{key}={value}" for key, value in group["rayStartParams"].items()]
    container["command"] = ["ray", "start", "--block", *options, *parameters]
    container["env"] += [{"name": "RAY_AUTH_MODE", "value": "token"}, {"name": "RAY_AUTH_TOKEN", "value": token}]
    return pod
