# The RayJob of a run. `zoray render` fills another configuration in, and `--plain` takes its pods from here too.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: "first-run"            # run_name in run.yaml; at most 47 characters
  labels: &labels
    app.kubernetes.io/part-of: zoray
    app.kubernetes.io/instance: "first-run"
spec:
  # The operator submits the job. A submitter pod would not notice a head whose node vanishes, and its own evictions
  # would fail the run.
  submissionMode: HTTPMode
  # Starts the run, or continues it after its last committed step.
  entrypoint: zoray train --or-resume /etc/zoray/run.yaml
  metadata:
    job_name: "first-run"      # for Ray's dashboard
    zoray_run: runs/first-run  # the run's folder on the volume, for `zoray status --address`
  backoffLimit: 3              # new Ray clusters after a fault, such as the loss of the head
  # The job is submitted only when the first pods are ready. A cluster that takes longer fails, and uses a retry.
  preRunningDeadlineSeconds: 1800
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 300 # keeps the Ray cluster and its logs for a while

  rayClusterSpec:
    rayVersion: 2.61.0         # of the image
    authOptions:
      mode: token              # KubeRay makes the token, in a Secret with the name of the RayCluster
    enableInTreeAutoscaling: true
    autoscalerOptions:
      version: v2
      idleTimeoutSeconds: 60   # removes worker pods without a replica, down to minReplicas
      # As a container's first process the autoscaler ignores SIGTERM, and a new head would wait 90 s for the old one.
      args:
        - trap 'exit 0' TERM; $KUBERAY_GEN_AUTOSCALER_START_CMD & wait $!
      resources:
        requests:
          cpu: 50m
          memory: 128Mi
        limits:
          cpu: 500m
          memory: 512Mi
      securityContext: &security
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop:
            - ALL
      env:
        - name: HOME
          value: /tmp
      volumeMounts:
        - name: tmp
          mountPath: /tmp

    headGroupSpec:
      rayStartParams:          # all values are strings
        num-cpus: "0"          # no replica runs on the head
        dashboard-host: 0.0.0.0
        object-store-memory: "104857600" # for the commits and passes of a step; `zoray render` raises it for many
        # A raylet waits 15 s for its agents to report a port that it was not given, and then aborts. Ray 2.60 does not
        # give it the last of these, so on an overloaded node a start can still fail. The pod is then replaced.
        metrics-export-port: "8080"
        dashboard-agent-grpc-port: "8081"
        runtime-env-agent-port: "8082"
        dashboard-agent-listen-port: "52365"
      template:
        metadata:
          labels: *labels
          annotations:         # node autoscalers leave the head alone: its eviction would restart all replicas
            cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
            karpenter.sh/do-not-disrupt: "true"
        spec:
          restartPolicy: Never # the autoscaler replaces pods
          terminationGracePeriodSeconds: 90
          tolerations:         # by default, a pod is evicted from a dead node only after five minutes
            - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
            - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
          securityContext: &pod-security
            runAsNonRoot: true
            runAsUser: 1000
            runAsGroup: 1000
            fsGroup: 1000
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: ray-head
              image: zoray:0.11.0
              workingDir: /zoray # relative paths in run.yaml are paths on the volume
              env: &env
                - name: HOME
                  value: /tmp
                - name: HF_HOME
                  value: /zoray/huggingface
                - name: PYTHONPATH # for your own functions: /zoray/my.py is the module `my`
                  value: /zoray
                - name: ZORAY_JOB  # with the namespace, for the commands that Zoray advises
                  value: rayjob/first-run
                - name: POD_NAMESPACE
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.namespace
                - name: NODE_NAME
                  valueFrom:
                    fieldRef:
                      fieldPath: spec.nodeName
                - name: RAY_OVERRIDE_LABELS # faults are recorded for the node, which outlives the pod
                  value: '{"zoray.io/node": "$(NODE_NAME)"}'
                - name: RAY_JOB_STOP_WAIT_TIME_S # if the job is deleted, its step may end
                  value: "60"
                # Seconds Ray has to drain after SIGTERM; terminationGracePeriodSeconds must be longer. A preempted
                # node may give less: GKE's spot nodes give 15 s. An unfinished pass then runs again elsewhere.
                - name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S
                  value: "30"
                - name: RAY_USAGE_STATS_ENABLED
                  value: "0"
                - name: RAY_USAGE_STATS_REPORT_URL # or Ray reports that statistics are off
                  value: ""
              envFrom: &secrets # such as HF_TOKEN or the keys of an object store
                - secretRef:
                    name: zoray-env
                    optional: true
              # A run takes about half, and an export beside it the rest. The pod must fit GKE's default node.
              resources:
                requests:
                  cpu: 250m
                  memory: 2Gi
                limits:
                  cpu: "2"
                  memory: 2Gi
              securityContext: *security
              ports:
                - name: gcs-server
                  containerPort: 6379
                - name: dashboard
                  containerPort: 8265
                - name: client
                  containerPort: 10001
                - name: zoray-metrics
                  containerPort: 9464 # metrics_port in run.yaml
              startupProbe: &started # ends a pod whose Ray is not up after two minutes
                httpGet: &health
                  path: /api/healthz
                  port: 52365
                timeoutSeconds: 5
                periodSeconds: 2
                failureThreshold: 60
              readinessProbe: &ready
                httpGet: *health
                timeoutSeconds: 5
                periodSeconds: 5
                failureThreshold: 6
              livenessProbe: &live
                httpGet: *health
                timeoutSeconds: 5
                periodSeconds: 10
                failureThreshold: 12
              volumeMounts:
                - name: tmp
                  mountPath: /tmp
                - name: shared-memory
                  mountPath: /dev/shm
                - name: zoray
                  mountPath: /zoray
                - name: config
                  mountPath: /etc/zoray
                  readOnly: true
                # Without this file in its home, Ray asks the clouds' metadata addresses where it runs.
                - name: config
                  subPath: ray_bootstrap_config.yaml
                  mountPath: /tmp/ray_bootstrap_config.yaml
                  readOnly: true
          volumes:
            - name: tmp
              emptyDir: {}
            - &shared-memory # for Ray's object store, NCCL and vLLM; a container has 64 MiB otherwise
              name: shared-memory
              emptyDir:
                medium: Memory
            - name: zoray
              persistentVolumeClaim:
                claimName: zoray
            - name: config
              configMap:
                name: "first-run"

    workerGroupSpecs:
      - groupName: workers
        replicas: 1
        minReplicas: 1
        maxReplicas: 3         # replicas in run.yaml, and one to replace a bad pod; more for `zoray scale`
        rayStartParams:
          num-cpus: "1"        # threads_per_replica in run.yaml
          object-store-memory: "104857600"
          metrics-export-port: "8080"
          dashboard-agent-grpc-port: "8081"
          runtime-env-agent-port: "8082"
          dashboard-agent-listen-port: "52365"
        template:
          metadata:
            labels: *labels
          spec:
            restartPolicy: Never
            terminationGracePeriodSeconds: 90
            automountServiceAccountToken: false
            securityContext: *pod-security
            containers:
              - name: ray-worker
                image: zoray:0.11.0
                workingDir: /zoray
                env: *env
                envFrom: *secrets
                resources:
                  requests:
                    cpu: "1"
                    memory: 2500Mi
                  limits:
                    cpu: "2"   # one more for Ray's own processes
                    memory: 2500Mi
                securityContext: *security
                startupProbe: *started
                readinessProbe: *ready
                livenessProbe: *live
                volumeMounts:
                  - name: tmp
                    mountPath: /tmp
                  - name: shared-memory
                    mountPath: /dev/shm
                  - name: zoray
                    mountPath: /zoray
            volumes:
              - name: tmp
                emptyDir: {}
              - *shared-memory
              - name: zoray
                persistentVolumeClaim:
                  claimName: zoray
