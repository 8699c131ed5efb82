"""The options that name Kubernetes objects and amounts: their formats, and the credentials that they give a pod."""

from __future__ import annotations

import re

from launch._internal.kubernetes.templates import Object
from zoray.errors import ConfigError

_OBJECT_NAME = r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?"

OPTION_FORMATS = {
    "--image": (r"(?![/:])[^\s\\]*[^\s\\/:]", "set --image or ZORAY_IMAGE to a name such as registry.example/zoray:1"),
    "--namespace": (r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?", "write a name that `kubectl get namespaces` lists"),
    "--storage-claim": (_OBJECT_NAME, "write a name that `kubectl get pvc` lists"),
    "--service-account": (_OBJECT_NAME, "write a name that `kubectl get serviceaccounts` lists"),
    "--image-pull-secret": (_OBJECT_NAME, "write a name that `kubectl get secrets` lists"),
    "--memory": (r"\d*\.?\d+(k|Ki|[MGT]i?)", "write a number and a unit, such as 16Gi or 2500Mi"),
}
"""The pattern that an option must match, and the advice if it does not."""


def check_options(given: dict[str, str | None]) -> None:
    """Raise a ConfigError for a value in the wrong format. Kubernetes would accept `16` as 16 bytes of memory."""
    for option, value in given.items():
        pattern, advice = OPTION_FORMATS[option]
        if value is not None and not re.fullmatch(pattern, value):
            raise ConfigError(f"{value!r} has the wrong format.", where=option, advice=advice)


def give_credentials(pod: Object, service_account: str | None, image_pull_secret: str | None) -> None:
    """Let a pod reach a bucket, and pull its image. Without an account, KubeRay gives each head a random new one."""
    if service_account:
        pod["spec"]["serviceAccountName"] = service_account
    if image_pull_secret:
        pod["spec"]["imagePullSecrets"] = [{"name": image_pull_secret}]
