"""Validates objects of the Prometheus operator, by the pydantic models that cloudcoil generates from its CRDs.

The models are installed into a cache and run in a process of their own, so the tests' environment stays as it is.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

VERSION = "0.80.1.0"
PACKAGES = [f"cloudcoil-models-prometheus-operator=={VERSION}", "cloudcoil==0.6.0", "httpx==0.28.1"]
CONSTRAINTS = Path(__file__).resolve().parents[2] / "constraints.txt"


def validate(objects: list[dict[str, Any]]) -> list[str]:
    """Return what is wrong with each object, or an empty text where nothing is."""
    environment = {**os.environ, "PYTHONPATH": str(_install())}
    command = [sys.executable, "-P", __file__]
    return json.loads(subprocess.check_output(command, input=json.dumps(objects), env=environment, text=True))


def _install() -> Path:
    name = f"prometheus-operator-{VERSION}-{sys.implementation.cache_tag}"
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "zoray-tests", name)
    if not (cache / "complete").exists():
        options = ["--quiet", "--no-compile", "--upgrade", f"--target={cache}", f"--constraint={CONSTRAINTS}"]
        subprocess.run([sys.executable, "-m", "pip", "install", *options, *PACKAGES], check=True)
        (cache / "complete").touch()
    return cache


def _complaint(manifest: dict[str, Any]) -> str:
    from cloudcoil.models.prometheus_operator import v1
    from pydantic import ValidationError

    try:
        getattr(v1, manifest["kind"]).model_validate(manifest, extra="forbid", by_alias=True, by_name=False)
    except ValidationError as error:
        return str(error)
    return ""


if __name__ == "__main__":
    print(json.dumps([_complaint(manifest) for manifest in json.load(sys.stdin)]))
