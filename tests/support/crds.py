"""Stand-ins for the custom resources of operators that the tests do not have."""

from __future__ import annotations

from typing import Any


def schemaless_crd(kind: str, group: str) -> dict[str, Any]:
    """Return a definition with which the server stores objects of a kind, and checks only their metadata."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }
