"""A real Kubernetes API server accepts k8s/ and what `zoray render` prints, and the pods that they describe."""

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
CRDS = Path(os.environ.get("ZORAY_CRDS") or ROOT.parent / "shared" / "crds")
"""The custom resource definitions of KubeRay and of the Prometheus operator."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not CRDS.is_dir(), reason=f"no folder {CRDS}: set ZORAY_CRDS"),
]


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubectl]:
    """A server with the namespace `zoray`, which warns of every pod that is below the strictest security level."""
    with api_server(tmp_path_factory.mktemp("kubernetes")) as kubectl:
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
    for spec in [each["spec"] for each in objects if each["kind"] == "RayJob"]:
        groups = [spec["rayClusterSpec"]["headGroupSpec"], *spec["rayClusterSpec"]["workerGroupSpecs"]]
        for template in (spec["submitterPodTemplate"], *(group["template"] for group in groups)):
            template["metadata"]["name"] = "pod"
            objects.append(dry_run(kubectl, json.dumps({"apiVersion": "v1", "kind": "Pod", **template})))
    return sorted(each["kind"] for each in objects)


@pytest.mark.parametrize(
    "options",
    [
        "gpus_per_replica=0.5 --spot --auth",
        "gpus_per_replica=1 --queue team --image registry:5000/zoray:a --ttl 0",
        "run_name=y --storage-claim 2024 --queue 1e3",  # texts that look like a truth value and numbers
    ],
)
def test_a_rendered_job_is_accepted(kubectl: Kubectl, options: str) -> None:
    assert accepted_kinds(kubectl, render(*options.split())) == ["ConfigMap", "Pod", "Pod", "Pod", "RayJob"]


@pytest.mark.parametrize(
    ("folder", "kinds"),
    [
        ("base/cluster", "Namespace PersistentVolumeClaim"),
        ("overlays/cpu", "ConfigMap Namespace PersistentVolumeClaim Pod Pod Pod RayJob"),
        ("monitoring", "ConfigMap PodMonitor PrometheusRule"),
    ],
)
def test_a_folder_is_accepted(kubectl: Kubectl, folder: str, kinds: str) -> None:
    assert accepted_kinds(kubectl, kubectl("kustomize", K8S / folder)) == kinds.split()


def test_the_network_policy_is_accepted(kubectl: Kubectl) -> None:
    assert dry_run(kubectl, (K8S / "network-policy.yaml").read_text())["kind"] == "NetworkPolicy"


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
