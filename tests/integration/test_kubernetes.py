"""A real Kubernetes API server accepts the RayJobs of k8s/ and of `zoray render`, and the pods that they describe.

The server knows the RayJob's own fields only if `ZORAY_CRDS` gives it KubeRay's schema. All else is always checked.
tests/kubernetes runs such pods, and the plain form.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from tests.integration.kubernetes import Kubectl, api_server
from tests.integration.operator_schemas import validate
from tests.support.crds import schemaless_crd
from tests.support.paths import ROOT

K8S = ROOT / "k8s"
CRDS = os.environ.get("ZORAY_CRDS", "")
CUSTOM_KINDS = {"RayJob": "ray.io", "PodMonitor": "monitoring.coreos.com", "PrometheusRule": "monitoring.coreos.com"}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubectl]:
    """A server with the namespace `zoray`, which warns of every pod that is below the strictest security level."""
    with api_server(tmp_path_factory.mktemp("kubernetes")) as kubectl:
        defined = kubectl("create", "-f", CRDS) if CRDS else ""
        for kind, group in CUSTOM_KINDS.items():
            crd = schemaless_crd(kind, group)
            if crd["metadata"]["name"] not in defined:
                kubectl("create", "-f", "-", stdin=json.dumps(crd))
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
        for template in (group["template"] for group in groups):
            template["metadata"]["name"] = "pod"
            objects.append(dry_run(kubectl, json.dumps({"apiVersion": "v1", "kind": "Pod", **template})))
    return sorted(accepted["kind"] for accepted in objects)


@pytest.mark.every(2)
@pytest.mark.parametrize(
    "options",
    [
        "gpus_per_replica=0.5 --spot --service-account trainer --image-pull-secret 123 --max-replicas 9",
        "gpus_per_replica=1 --queue team --image registry:5000/zoray:a --ttl 0 --no-auth",
        "--spot-only --disk 1.5Ti --node-selector a.io/b=true --toleration c --toleration d=1:NoExecute --no-auth",
        "run_name=y --storage-claim 2024 --queue 1e3",  # texts that look like a truth value and numbers
    ],
)
def test_a_rendered_job_is_accepted(kubectl: Kubectl, options: str) -> None:
    assert accepted_kinds(kubectl, render(*options.split())) == ["ConfigMap", "NetworkPolicy", "Pod", "Pod", "RayJob"]


@pytest.mark.parametrize(
    ("folder", "kinds"),
    [
        ("base/cluster", "Namespace PersistentVolumeClaim"),
        ("overlays/cpu", "ConfigMap Namespace NetworkPolicy PersistentVolumeClaim Pod Pod RayJob"),
        ("monitoring", "ConfigMap PodMonitor PrometheusRule"),
    ],
)
def test_a_folder_is_accepted(kubectl: Kubectl, folder: str, kinds: str) -> None:
    assert accepted_kinds(kubectl, kubectl("kustomize", K8S / folder)) == kinds.split()


def test_the_monitor_and_the_rules_have_the_label_of_a_helm_release(kubectl: Kubectl) -> None:
    objects = {item["kind"]: item for item in yaml.safe_load_all(kubectl("kustomize", K8S / "monitoring"))}
    assert all("release" in objects[kind]["metadata"]["labels"] for kind in ("PodMonitor", "PrometheusRule"))
    assert "release" not in objects["PodMonitor"]["spec"]["selector"]["matchLabels"]


@pytest.mark.parametrize(
    "options", ["gpus_per_replica=0.5 --spot --ttl 0", "run_name=y --storage-claim 2024 --no-auth"]
)
def test_the_plain_form_is_accepted(kubectl: Kubectl, options: str) -> None:
    kinds = "ConfigMap Deployment Job NetworkPolicy Role RoleBinding Service ServiceAccount"
    assert accepted_kinds(kubectl, render("--plain", *options.split())) == kinds.split()


def test_a_guest_is_accepted(kubectl: Kubectl) -> None:
    words = ["render", "s3://bucket/runs/2024", "--guest=y", "replicas=2", "gpus_per_replica=1", "--spot", "--ttl=0"]
    manifest = CliRunner().invoke(app, words, catch_exceptions=False).stdout
    assert accepted_kinds(kubectl, manifest) == ["ConfigMap", "Job", "NetworkPolicy"]


@pytest.mark.parametrize(
    ("right", "wrong", "complaint"),
    [
        ("volumeMounts", "volumeMount", "unknown field"),
        ("runAsNonRoot: true", "runAsNonRoot: false", "PodSecurity"),
        ("zoray-metrics", "zoray-metrics-port", "no more than 15 characters"),
    ],
)
def test_a_mistake_would_be_found(kubectl: Kubectl, right: str, wrong: str, complaint: str) -> None:
    with pytest.raises(AssertionError, match=complaint):
        accepted_kinds(kubectl, render().replace(right, wrong))


@pytest.mark.skipif(not CRDS, reason="KubeRay's schema of RayJob is missing: set ZORAY_CRDS (k8s/README.md, 'Tests')")
def test_the_fields_of_a_rayjob_are_checked_by_kuberays_schema(kubectl: Kubectl) -> None:
    dry_run(kubectl, render())
    with pytest.raises(AssertionError, match="unknown field"):
        dry_run(kubectl, render().replace("maxReplicas", "mostReplicas"))


@pytest.mark.release
def test_the_monitor_and_the_rules_fit_the_operators_schemas() -> None:
    monitor = (K8S / "monitoring" / "podmonitor.yaml").read_text()
    rules = (K8S / "monitoring" / "prometheusrule.yaml").read_text()
    mistakes = {
        "target_label": monitor.replace("targetLabel", "target_label"),
        "15 seconds": monitor.replace("15s", "15 seconds"),
        "query": rules.replace("expr:", "query:"),
    }
    complaints = validate([yaml.safe_load(text) for text in (monitor, rules, *mistakes.values())])
    assert complaints[:2] == ["", ""]
    for mistake, complaint in zip(mistakes, complaints[2:], strict=True):
        assert mistake in complaint
