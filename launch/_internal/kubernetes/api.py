"""A client of Kubernetes' API server for a plain run's pods: all that the Role in `plain.yaml` allows."""

from __future__ import annotations

import base64
import json
import os
import ssl
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from zoray.errors import ResourceError, reason

_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_TIMEOUT = 10.0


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
        self._tls = ssl.create_default_context(cafile=_ACCOUNT / "ca.crt")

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
        port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        token = (_ACCOUNT / "token").read_text()  # the kubelet renews it
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
        connection = HTTPSConnection(host, port, timeout=_TIMEOUT, context=self._tls)
        try:
            connection.request(method, path, patch and json.dumps(patch), headers)
            response = connection.getresponse()
            if response.status == 200:
                return json.load(response)
            if response.status == 404 and may_be_missing:
                return None
            failure = f"{response.status} {response.reason}"
        except (OSError, HTTPException) as error:
            failure = reason(error)
        finally:
            connection.close()
        advice = "apply all objects that `zoray render --plain` prints, and let pods reach the API server"
        raise ResourceError(f"Kubernetes' API server has failed a request: {failure}.", where=path, advice=advice)
