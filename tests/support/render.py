"""The Kubernetes objects that `zoray render` prints."""

from __future__ import annotations

from typing import Any

import yaml
from typer.testing import CliRunner

from launch.cli import app


def objects(*words: str) -> dict[str, Any]:
    """What `zoray render` prints, by kind."""
    done = CliRunner().invoke(app, ["render", *words], catch_exceptions=False)
    return {described["kind"]: described for described in yaml.load_all(done.stdout, yaml.CSafeLoader)}


def render(*words: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The RayJob and the configuration inside the ConfigMap."""
    rendered = objects(*words)
    assert list(rendered) == ["ConfigMap", "NetworkPolicy", "RayJob"]
    assert rendered["ConfigMap"]["metadata"]["name"] == rendered["RayJob"]["metadata"]["name"]
    return rendered["RayJob"], yaml.safe_load(rendered["ConfigMap"]["data"]["run.yaml"])
