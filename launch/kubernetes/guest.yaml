# The guests of a run. `zoray render --guest` fills in the name, and the worker pod of k8s/base/run/rayjob.yaml.
apiVersion: v1
kind: ConfigMap
metadata:
  name: "first-run"
data:
  ray_bootstrap_config.yaml: "{}"
---
# A guest only makes requests, so nothing may connect to it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "first-run"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: zoray
      app.kubernetes.io/instance: "first-run"
  policyTypes:
    - Ingress
---
# Without `completions`: pods are replaced until one of them has seen the run end. `parallelism` may change meanwhile.
apiVersion: batch/v1
kind: Job
metadata:
  name: "first-run"
spec:
  podFailurePolicy:
    rules:
      # A guest that is evicted or deleted has not failed, and uses up no retry.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      - action: Ignore
        onExitCodes: {operator: In, values: [130]}
      # Errors of the configuration, the data and the model would only repeat.
      - action: FailJob
        onExitCodes: {operator: In, values: [2, 3, 4]}
