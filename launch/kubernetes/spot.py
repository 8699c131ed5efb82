"""Which pods may run on spot machines."""

from __future__ import annotations

from launch.kubernetes.templates import Object

SPOT_LABELS = {
    "cloud.google.com/gke-spot": "true",
    "eks.amazonaws.com/capacityType": "SPOT",
    "karpenter.sh/capacity-type": "spot",
    "kubernetes.azure.com/scalesetpriority": "spot",
}


def prefer_spot(pod: Object) -> None:
    """Let a pod run on the spot machines of GKE, EKS, Karpenter and AKS, and prefer them."""
    pod["tolerations"] = [*pod.get("tolerations", []), *map(tolerate, SPOT_LABELS)]
    pod["affinity"] = {
        "nodeAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "preference": {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}}
                for key, value in SPOT_LABELS.items()
            ]
        }
    }


def avoid_spot(pod: Object) -> None:
    """Keep a pod off the spot machines."""
    others = [{"key": key, "operator": "NotIn", "values": [value]} for key, value in SPOT_LABELS.items()]
    needed = {"nodeSelectorTerms": [{"matchExpressions": others}]}
    pod["affinity"] = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": needed}}


def tolerate(taint: str) -> dict[str, str]:
    """Return the toleration that lets a pod run on machines with this taint."""
    return {"key": taint, "operator": "Exists", "effect": "NoSchedule"}
