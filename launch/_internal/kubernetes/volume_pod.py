"""A short-lived pod that mounts the cluster's volume, through the user's `kubectl`."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from typing import Any

from launch._internal.kubernetes.options import check_options, give_credentials
from launch._internal.kubernetes.templates import Object, container, read_ray_job, worker_group
from zoray.errors import ResourceError

_START_TIMEOUT = 900.0
"""Seconds for a node to come up and to pull the image."""

_LIFETIME = 12 * 3600
"""Seconds after which a pod ends if nobody has deleted it."""

_FATAL_REASONS = ("ErrImageNeverPull", "ImagePullBackOff", "InvalidImageName", "CreateContainerConfigError")


@dataclass
class VolumePod:
    """A pod like a run's workers, without Ray and GPUs. It exists within a `with` block.

    Attributes:
        memory: The pod's memory request and limit, or None for no limit.
    """

    image: str
    namespace: str
    claim: str
    memory: str | None = None
    name: str = ""
    service_account: str | None = None
    image_pull_secret: str | None = None

    def __post_init__(self) -> None:
        check_options({"--image": self.image, "--namespace": self.namespace, "--storage-claim": self.claim})
        check_options({"--memory": self.memory})
        check_options({"--service-account": self.service_account, "--image-pull-secret": self.image_pull_secret})

    def __enter__(self) -> VolumePod:
        if shutil.which("kubectl") is None:
            raise ResourceError("There is no command `kubectl`.", where="PATH", advice="install Kubernetes' client")
        self._kubectl("get", "persistentvolumeclaim", self.claim)
        self.name = self._kubectl("create", "--filename=-", "--output=name", stdin=json.dumps(self.manifest())).strip()
        try:
            self._wait_until_running()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *raised: object) -> None:
        try:
            self._kubectl("delete", self.name, "--wait=false", "--ignore-not-found")
        except ResourceError as error:
            print(f"warning: {self.name} is left behind: {error.what}", file=sys.stderr)

    def manifest(self) -> Object:
        """Return the pod, as it is created."""
        pod = worker_group(read_ray_job("zoray-copy", self.image, self.claim))["template"]
        pod["metadata"]["generateName"] = "zoray-copy-"
        pod["spec"].update(terminationGracePeriodSeconds=1, activeDeadlineSeconds=_LIFETIME)
        give_credentials(pod, self.service_account, self.image_pull_secret)
        sleeper = container(pod)
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            del sleeper[probe]
        sleeper["command"] = ["sleep", "infinity"]
        sleeper["resources"] = {"requests": {"cpu": "100m", "memory": self.memory or "512Mi"}}
        if self.memory:
            sleeper["resources"]["limits"] = {"memory": self.memory}
        return {"apiVersion": "v1", "kind": "Pod", **pod}

    def start(self, *words: str, **streams: Any) -> subprocess.Popen[bytes]:
        """Start `zoray pod WORDS` in the pod, with `subprocess.Popen`'s `stdin` and `stdout`."""
        options = ["--stdin"] if "stdin" in streams else []
        command = ["kubectl", f"--namespace={self.namespace}", "exec", *options, self.name, "--", "zoray", "pod"]
        return subprocess.Popen([*command, *words], **streams)

    def _wait_until_running(self) -> None:
        deadline = time.monotonic() + _START_TIMEOUT
        last_obstacle = ""
        while True:
            status = json.loads(self._kubectl("get", self.name, "--output=json"))["status"]
            if status["phase"] == "Running":
                return
            obstacle = _obstacle(status)
            if status["phase"] != "Pending" or obstacle.startswith(_FATAL_REASONS) or time.monotonic() > deadline:
                what = f"A pod with the image {self.image} does not start: {obstacle or status['phase']}"
                advice = "check --image (or ZORAY_IMAGE), --image-pull-secret, --storage-claim and --memory"
                raise ResourceError(what, where=f"namespace {self.namespace}", advice=advice)
            if obstacle not in ("", last_obstacle):
                print(f"waiting for {self.name}: {obstacle}", file=sys.stderr)
            last_obstacle = obstacle
            time.sleep(0.5)

    def _kubectl(self, *words: str, stdin: str = "") -> str:
        command = ["kubectl", f"--namespace={self.namespace}", *words]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True)
        if result.returncode:
            complaint = result.stderr.strip().rpartition("\n")[2]
            advice = "check kubectl's context, --namespace and --storage-claim; k8s/base/cluster makes the last two"
            raise ResourceError(f"`kubectl {words[0]}` has failed: {complaint}", advice=advice)
        return result.stdout


def _obstacle(status: Object) -> str:
    """Return Kubernetes' reason why a pod does not run, or an empty string if it is just starting."""
    states = [state for entry in status.get("containerStatuses", ()) for state in entry["state"].values()]
    states += [condition for condition in status.get("conditions", ()) if condition["type"] == "PodScheduled"]
    explained = (f"{state['reason']}: {state['message']}" for state in (*states, status) if state.get("message"))
    return next(explained, "")
