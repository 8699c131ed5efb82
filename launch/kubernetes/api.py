"""A client of Kubernetes' API server for a plain run's pods: all that the Role in `plain.yaml` allows."""

from __future__ import annotations

import base64
import os
from pathlib import Path
from typing import Any

from zoray.errors import ResourceError, reason
from zoray.system import direct_http

_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


class RunObjects:
    """The Job and the Deployment of a run, as its pods see them. Methods raise ResourceError if the server fails."""

    def __init__(self, name: str) -> None:
        if not _ACCOUNT.is_dir():
            advice = "`zoray render --plain` writes the pods that run this command"
            raise ResourceError("This is not a pod with a service account.", where=str(_ACCOUNT), advice=advice)
        namespace = (_ACCOUNT / "namespace").read_text()
        self._job = f"/apis/batch/v1/namespaces/{namespace}/jobs/{name}"
        self._scale = f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}-workers/scale"
        self._secret = f"/api/v1/namespaces/{namespace}/secrets/{name}-pods"

    def job_has_ended(self) -> bool:
        """Return whether no head will come any more: the Job is complete, has failed or was deleted."""
        job = self._request("GET", self._job, may_be_missing=True)
        if job is None:
            return True
        conditions = job["status"].get("conditions", ())
        return any(entry["type"] in ("Complete", "Failed") and entry["status"] == "True" for entry in conditions)

    def workers(self) -> int:
        """Return how many worker pods there should be."""
        return int(self._request("GET", self._scale)["spec"].get("replicas", 0))

    def scale_workers(self, pods: int) -> None:
        """Set the number of worker pods, as `kubectl scale` does."""
        self._request("PATCH", self._scale, {"spec": {"replicas": pods}})

    def read_secret(self) -> dict[str, bytes]:
        """Return the files in the Secret that the pods share, by name."""
        encoded = self._request("GET", self._secret).get("data", {})
        return {name: base64.b64decode(content) for name, content in encoded.items()}

    def write_secret(self, files: dict[str, str]) -> None:
        """Add files to that Secret, or replace them."""
        self._request("PATCH", self._secret, {"stringData": files})

    def _request(self, method: str, path: str, patch: Any = None, may_be_missing: bool = False) -> Any:
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        url = f"https://{f'[{host}]' if ':' in host else host}:{os.environ['KUBERNETES_SERVICE_PORT']}{path}"
        token = (_ACCOUNT / "token").read_text()  # the kubelet renews it
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
        authority = str(_ACCOUNT / "ca.crt")
        try:
            return direct_http.request(method, url, json=patch, headers=headers, verify=authority, timeout=10).json()
        except OSError as error:
            if may_be_missing and getattr(getattr(error, "response", None), "status_code", None) == 404:
                return None
            what = f"Kubernetes' API server has failed a request: {reason(direct_http.root_cause(error))}."
            advice = "apply all objects that `zoray render --plain` prints, and let pods reach the API server"
            raise ResourceError(what, where=path, advice=advice) from error
