"""A real Kubernetes API server accepts the RayJobs of k8s/ and of `zoray render`, and the pods that they describe.

tests/kubernetes runs such pods, and the plain form.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from launch.cli import app
from tests.integration.kubernetes import Kubectl, api_server

ROOT = Path(__file__).resolve().parents[2]
K8S = ROOT / "k8s"
CRDS = os.environ.get("ZORAY_CRDS", "")
HAS_CRDS = os.path.isdir(CRDS)
NO_CRDS = (
    "set ZORAY_CRDS to a folder with the definitions of RayJob, PodMonitor and PrometheusRule. No package has them: "
    "they are in the repositories of KubeRay and of the Prometheus operator (k8s/README.md, 'Tests')"
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
needs_crds = pytest.mark.skipif(not HAS_CRDS, reason=NO_CRDS)


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubectl]:
    """A server with the namespace `zoray`, which warns of every pod that is below the strictest security level."""
    with api_server(tmp_path_factory.mktemp("kubernetes")) as kubectl:
        if HAS_CRDS:
            kubectl("create", "-f", CRDS)
            kubectl.retry("get", "rayjobs,podmonitors,prometheusrules")
        kubectl("apply", "-f", K8S / "base" / "cluster" / "namespace.yaml")
        yield kubectl


def render(*options: str) -> str:
    words = ["render", str(K8S / "overlays" / "cpu" / "run.yaml"), "--memory=16Gi", *options]
    done = CliRunner().invoke(app, words, catch_exceptions=False)
    assert done.exit_code == 0, done.stderr
    return done.stdout


def dry_run(kubectl: Kubectl, manifest: str) -> Any:
    """The objects as the server would store them."""
    return json.loads(kubectl("apply", "-n", "zoray", "--dry-run=server", "-o", "json", "-f", "-", stdin=manifest))


def accepted_kinds(kubectl: Kubectl, manifest: str) -> list[str]:
    """The sorted kinds of the objects. Pod templates are also submitted as pods, to be checked in full."""
    objects = dry_run(kubectl, manifest)["items"]
    for spec in [job["spec"] for job in objects if job["kind"] == "RayJob"]:
        groups = [spec["rayClusterSpec"]["headGroupSpec"], *spec["rayClusterSpec"]["workerGroupSpecs"]]
        for template in (spec["submitterPodTemplate"], *(group["template"] for group in groups)):
            template["metadata"]["name"] = "pod"
            objects.append(dry_run(kubectl, json.dumps({"apiVersion": "v1", "kind": "Pod", **template})))
    return sorted(accepted["kind"] for accepted in objects)


@needs_crds
@pytest.mark.parametrize(
    "options",
    [
        "gpus_per_replica=0.5 --spot",
        "gpus_per_replica=1 --queue team --image registry:5000/zoray:a --ttl 0 --no-auth",
        "run_name=y --storage-claim 2024 --queue 1e3",  # texts that look like a truth value and numbers
    ],
)
def test_a_rendered_job_is_accepted(kubectl: Kubectl, options: str) -> None:
    assert accepted_kinds(kubectl, render(*options.split())) == ["ConfigMap", "NetworkPolicy", *["Pod"] * 3, "RayJob"]


@needs_crds
@pytest.mark.parametrize(
    ("folder", "kinds"),
    [
        ("base/cluster", "Namespace PersistentVolumeClaim"),
        ("overlays/cpu", "ConfigMap Namespace NetworkPolicy PersistentVolumeClaim Pod Pod Pod RayJob"),
        ("monitoring", "ConfigMap PodMonitor PrometheusRule"),
    ],
)
def test_a_folder_is_accepted(kubectl: Kubectl, folder: str, kinds: str) -> None:
    assert accepted_kinds(kubectl, kubectl("kustomize", K8S / folder)) == kinds.split()


@pytest.mark.parametrize(
    "options", ["gpus_per_replica=0.5 --spot --ttl 0", "run_name=y --storage-claim 2024 --no-auth"]
)
def test_the_plain_form_is_accepted(kubectl: Kubectl, options: str) -> None:
    kinds = "ConfigMap Deployment Job NetworkPolicy Role RoleBinding Service ServiceAccount"
    assert accepted_kinds(kubectl, render("--plain", *options.split())) == kinds.split()


@needs_crds
@pytest.mark.parametrize(
    ("right", "wrong", "complaint"),
    [
        ("maxReplicas", "mostReplicas", "unknown field"),
        ("runAsNonRoot: true", "runAsNonRoot: false", "PodSecurity"),
        ("zoray-metrics", "zoray-metrics-port", "no more than 15 characters"),
    ],
)
def test_a_mistake_would_be_found(kubectl: Kubectl, right: str, wrong: str, complaint: str) -> None:
    with pytest.raises(AssertionError, match=complaint):
        accepted_kinds(kubectl, render().replace(right, wrong))
