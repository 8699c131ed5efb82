# A run without KubeRay's operator. `zoray render --plain` fills in the name, and the pods of k8s/base/run/rayjob.yaml.

# The head sets the first number of workers and follows it. The workers set it to 0 when the Job has ended.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "first-run-pods"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "first-run-pods"
rules:
  - apiGroups: [apps]
    resources: [deployments/scale]
    resourceNames: ["first-run-workers"]
    verbs: [get, patch]
  - apiGroups: [batch]
    resources: [jobs]
    resourceNames: ["first-run"]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "first-run-pods"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: "first-run-pods"
subjects:
  - kind: ServiceAccount
    name: "first-run-pods"
---
# Not headless: workers find a new head at once, whatever DNS has cached.
apiVersion: v1
kind: Service
metadata:
  name: "first-run-head"
spec:
  selector:
    app.kubernetes.io/instance: "first-run"
    app.kubernetes.io/part-of: zoray
    app.kubernetes.io/component: head
  publishNotReadyAddresses: true
  ports:
    - name: gcs-server
      port: 6379
    - name: lifeline
      port: 6380
---
apiVersion: batch/v1
kind: Job
metadata:
  name: "first-run"
spec:
  podFailurePolicy:
    rules:
      # A head that is evicted or deleted has not failed, and uses up no retry.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      - action: Ignore
        onExitCodes: {operator: In, values: [130]}
      # Errors of the configuration, the data, the model and the numerics would only repeat.
      - action: FailJob
        onExitCodes: {operator: In, values: [2, 3, 4, 8]}
---
# Without `replicas`: applying it again would undo `kubectl scale`, and start the workers of a finished run.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "first-run-workers"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/instance: "first-run"
      app.kubernetes.io/part-of: zoray
      app.kubernetes.io/component: worker
