# Who may connect to the pods of a run. It takes a network plugin that enforces policies, such as Calico or Cilium.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "first-run"
  labels: &labels
    app.kubernetes.io/part-of: zoray
    app.kubernetes.io/instance: "first-run"
spec:
  podSelector:
    matchLabels: *labels
  policyTypes:
    - Ingress
  ingress:
    - from:
        - podSelector:
            matchLabels: *labels
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              app.kubernetes.io/name: prometheus
      ports:
        - port: 8080 # Ray's metrics
        - port: 9464 # the run's
    - from:
        - namespaceSelector: {}
          podSelector:
            # By Helm's chart, and by KubeRay's own manifests. Not its `name`, which every Ray pod may have too.
            matchLabels:
              app.kubernetes.io/component: kuberay-operator
      ports:
        - port: 8265 # Ray's job server
