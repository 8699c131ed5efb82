"""What lets a pod pull its image and reach a bucket: a pull secret, and a service account of the user's."""

from __future__ import annotations

from launch.kubernetes.templates import Object


def give_credentials(pod: Object, service_account: str | None, image_pull_secret: str | None) -> None:
    """Add both to a pod template. Without an account, KubeRay gives each head a new one with a random name."""
    if service_account:
        pod["spec"]["serviceAccountName"] = service_account
    if image_pull_secret:
        pod["spec"]["imagePullSecrets"] = [{"name": image_pull_secret}]
