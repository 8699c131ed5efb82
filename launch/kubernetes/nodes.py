"""The nodes that worker pods may run on: node selectors, tolerations, spot machines and zones."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from actors.membership.roster import ZONE_LABEL
from launch.kubernetes.sizing import tolerate
from launch.kubernetes.templates import Object, container, from_field
from zoray.errors import ConfigError
from zoray.schema import RunConfig
from zoray.step.loading.step_cost import gpu_named

_NAME = r"[A-Za-z0-9](?:[-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?"
_KEY = rf"(?P<key>(?:[a-z0-9](?:[-.a-z0-9]*[a-z0-9])?/)?{_NAME})"
_VALUE = rf"=(?P<value>{_NAME}|)"
_EFFECT = ":(?P<effect>NoSchedule|PreferNoSchedule|NoExecute)"

SPOT_LABELS = {
    "gke": ("cloud.google.com/gke-spot", "true"),
    "eks": ("eks.amazonaws.com/capacityType", "SPOT"),
    "karpenter": ("karpenter.sh/capacity-type", "spot"),
    "aks": ("kubernetes.azure.com/scalesetpriority", "spot"),
}
"""The label of spot nodes, by who provides them."""

_ALL_LABELS_NOTE = (
    "the pods name the spot labels of all providers, and cannot start on GKE Autopilot or EKS Auto Mode; "
    "there, add --provider gke or --provider karpenter"
)

_ZONE = "topology.kubernetes.io/zone"
_GROUP = "zoray.io/worker-group"

ZONE_NOTE = (
    "a replica's pods pair up within one zone, unless the run would then have no replica. Before Kubernetes 1.35, pods "
    f"do not know their zone, and only prefer that of the others; add --node-selector {_ZONE}=ZONE there. --any-zone "
    "lets every replica span zones"
)

_EXAMPLE = "--node-selector cloud.google.com/gke-accelerator=nvidia-l4"


class WorkerNodes:
    """The options of `zoray render` that choose the workers' nodes. A wrong format is a `ConfigError`.

    Args:
        selectors: Labels that a node must have, each as `KEY=VALUE`.
        tolerations: Taints that a node may have, each as `KEY[=VALUE][:EFFECT]`.
        spot: Whether to prefer spot machines.
        spot_only: Whether to require them. The cluster autoscaler ignores a preference when it adds nodes.
        provider: A key of `SPOT_LABELS`. Without it, the pods name the labels of all.
    """

    def __init__(
        self,
        selectors: Sequence[str] = (),
        tolerations: Sequence[str] = (),
        spot: bool = False,
        spot_only: bool = False,
        provider: str | None = None,
    ) -> None:
        self.spot = spot or spot_only
        self._spot_only = spot_only
        if provider is not None and provider not in SPOT_LABELS:
            advice = f"give one of {', '.join(SPOT_LABELS)}; EKS Auto Mode is karpenter"
            raise ConfigError(f"There is no provider {provider!r}.", where="--provider", advice=advice)
        if provider and not self.spot:
            what = "The provider only chooses the label of spot nodes."
            raise ConfigError(what, where="--provider", advice="add --spot or --spot-only, or leave it out")
        self._spot_labels = dict([SPOT_LABELS[provider]] if provider else SPOT_LABELS.values())
        self._labels = _parse_selectors(selectors)
        self._tolerations = [_parse_toleration(text) for text in tolerations]

    def place(self, pod: Object) -> None:
        """Add all this to the spec of a worker pod."""
        if self.spot:
            self._prefer_spot(pod)
        if self._labels:
            pod["nodeSelector"] = dict(self._labels)
        if self._tolerations:
            pod["tolerations"] = [*pod.get("tolerations", []), *self._tolerations]

    def place_head(self, pod: Object) -> None:
        """Keep the head's pod off the spot machines that the workers use."""
        if self.spot:
            pod["affinity"] = _required([{"matchExpressions": self._on_spot("NotIn")}])

    def _prefer_spot(self, pod: Object) -> None:
        pod["tolerations"] = [*pod.get("tolerations", []), *map(tolerate, self._spot_labels)]
        terms = [{"matchExpressions": [expression]} for expression in self._on_spot("In")]
        if self._spot_only:
            pod["affinity"] = _required(terms)
        else:
            preferred = [{"weight": 100, "preference": term} for term in terms]
            pod["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}

    def _on_spot(self, operator: str) -> list[Object]:
        return [{"key": key, "operator": operator, "values": [value]} for key, value in self._spot_labels.items()]

    def spot_notes(self) -> list[str]:
        """Return a note if some clusters would refuse the pods."""
        return [_ALL_LABELS_NOTE] if self.spot and len(self._spot_labels) > 1 else []

    @property
    def gpus(self) -> list[str]:
        """Return the types of GPU that the selectors name."""
        return [gpu.name for value in self._labels.values() if (gpu := gpu_named(value))]

    def check_accelerator(self, config: RunConfig) -> None:
        """Raise a `ConfigError` if the run names a type of GPU, and its pods could get any."""
        if config.accelerator_type and config.gpus_per_replica and not self._labels:
            what = f"Kubernetes chooses a GPU by its node's labels, and does not know {config.accelerator_type!r}."
            raise ConfigError(what, where="accelerator_type", advice=f"add that label, as in {_EXAMPLE}")

    def device_notes(self, config: RunConfig) -> list[str]:
        """Return a note if the replicas may compute on other devices than the user expects."""
        if not config.gpus_per_replica:
            return ["the replicas use CPUs; add gpus_per_replica=1 for GPUs"]
        if not self._labels:
            return [f"the workers take any type of GPU; choose one by its nodes' label, as in {_EXAMPLE}"]
        if config.accelerator_type:
            return [f"--node-selector chooses the GPU, in place of accelerator_type={config.accelerator_type}"]
        return []


def _required(any_of: list[Object]) -> Object:
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": any_of}}}


def keep_in_one_zone(group: Object) -> None:
    """Tell the run the zone of each pod in a worker group, so that it keeps a replica's shards in one.

    Pods prefer a zone that has others. They do not require it, because that zone may have no more nodes.
    """
    pod = group["template"]
    environment = container(pod)["env"]
    (ray_labels,) = (variable for variable in environment if variable["name"] == "RAY_OVERRIDE_LABELS")
    ray_labels["value"] = json.dumps(json.loads(ray_labels["value"]) | {ZONE_LABEL: "$(NODE_ZONE)"})
    environment.insert(environment.index(ray_labels), from_field("NODE_ZONE", f"metadata.labels['{_ZONE}']"))
    labels = pod["metadata"]["labels"]
    labels[_GROUP] = group["groupName"]
    own = {key: labels[key] for key in ("app.kubernetes.io/instance", _GROUP)}
    term = {"labelSelector": {"matchLabels": own}, "topologyKey": _ZONE}
    preferred = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]}
    pod["spec"].setdefault("affinity", {})["podAffinity"] = preferred


def _parse_selectors(texts: Sequence[str]) -> dict[str, str]:
    labels: dict[str, str] = {}
    for text in texts:
        match = re.fullmatch(_KEY + _VALUE, text)
        if match is None:
            advice = "write one KEY=VALUE that `kubectl get nodes --show-labels` lists; repeat the option for more"
            raise ConfigError(f"{text!r} is not a node's label.", where="--node-selector", advice=advice)
        if labels.setdefault(match["key"], match["value"]) != match["value"]:
            what = f"No node has two values of the label {match['key']}."
            raise ConfigError(what, where="--node-selector", advice="give one of them")
    return labels


def _parse_toleration(text: str) -> dict[str, str]:
    match = re.fullmatch(f"{_KEY}(?:{_VALUE})?(?:{_EFFECT})?", text)
    if match is None:
        advice = "write KEY[=VALUE][:EFFECT] as `kubectl describe nodes` lists it, such as team=ml:NoSchedule"
        raise ConfigError(f"{text!r} is not a taint.", where="--toleration", advice=advice)
    given = {name: value for name, value in match.groupdict().items() if value is not None}
    return given | {"operator": "Equal" if "value" in given else "Exists"}
