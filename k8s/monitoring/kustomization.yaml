# For a cluster with the Prometheus operator and a Grafana whose sidecar collects dashboards (kube-prometheus-stack has
# both):  kubectl apply -n NAMESPACE -k k8s/monitoring
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
  # kube-prometheus-stack ignores monitors and rules without the name of its Helm release, which `helm list -A` shows.
  - pairs:
      release: kube-prometheus-stack
resources:
  - podmonitor.yaml
  - prometheusrule.yaml
configMapGenerator:
  - name: zoray-dashboards
    files:
      - zoray-run.json
      - zoray-fleet.json
    options:
      # The label that Grafana's sidecar looks for, and the folder it puts them in if its `folderAnnotation` is set.
      labels:
        grafana_dashboard: "1"
      annotations:
        grafana_folder: Zoray
      disableNameSuffixHash: true
