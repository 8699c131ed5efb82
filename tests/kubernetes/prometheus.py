"""A real Prometheus in the cluster, set up from k8s/monitoring as the Prometheus operator would."""

from __future__ import annotations

import re
from typing import Any

import yaml

from benchmarks.support.dashboards import Api
from tests.kubernetes.cluster import ROOT, WORK, Cluster

MONITORING = ROOT / "k8s" / "monitoring"

OBJECTS = """
{apiVersion: v1, kind: ServiceAccount, metadata: {name: prometheus}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: prometheus, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus, labels: {app.kubernetes.io/name: prometheus}}
spec:
  serviceAccountName: prometheus
  containers:
    - name: prometheus
      image: localhost/busybox:1
      command: [/prometheus, --config.file=/config/prometheus.yaml, --storage.tsdb.path=/data]
      readinessProbe: {httpGet: {path: /-/ready, port: 9090}, periodSeconds: 1}
      volumeMounts: [{name: program, mountPath: /prometheus}, {name: config, mountPath: /config}]
  volumes:
    - {name: program, hostPath: {path: "PROGRAM"}}
    - {name: config, configMap: {name: prometheus}}
"""


def start_prometheus(cluster: Cluster) -> Api:
    """Its API, which is reached within `cluster.network()`."""
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": ["rules.yaml"],
        "scrape_configs": [_scrape_config(_spec("podmonitor.yaml"))],
    }
    data = {"prometheus.yaml": yaml.safe_dump(config), "rules.yaml": yaml.safe_dump(_spec("prometheusrule.yaml"))}
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "prometheus"}, "data": data}
    program = WORK / "tools" / "bin" / "prometheus"
    cluster.apply(config_map, *yaml.safe_load_all(OBJECTS.replace("PROGRAM", str(program))))
    cluster.run("kubectl wait --for=condition=Ready pod/prometheus --timeout=2m")
    return Api(f"http://{cluster.get('pod/prometheus', 'default')['status']['podIP']}:9090")


def _spec(file: str) -> Any:
    return yaml.safe_load((MONITORING / file).read_text())["spec"]


def _scrape_config(monitor: Any) -> dict[str, Any]:
    (endpoint,) = monitor["podMetricsEndpoints"]
    wanted = {"pod_phase": "Pending|Running", "pod_container_port_name": endpoint["port"]}
    for label, value in monitor["selector"]["matchLabels"].items():
        wanted["pod_label_" + re.sub(r"\W", "_", label)] = value
    copied = {"namespace": "namespace", "pod_name": "pod", "pod_container_name": "container"}
    rules = [{"action": "keep", "source_labels": [f"__meta_kubernetes_{key}"], "regex": wanted[key]} for key in wanted]
    rules += [{"source_labels": [f"__meta_kubernetes_{key}"], "target_label": copied[key]} for key in copied]
    for rule in endpoint.get("relabelings", ()):
        rules.append({"source_labels": rule["sourceLabels"], "target_label": rule["targetLabel"]})
    discovery = [{"role": "pod"}]
    return {
        "job_name": "zoray",
        "metrics_path": endpoint["path"],
        "kubernetes_sd_configs": discovery,
        "relabel_configs": rules,
    }
