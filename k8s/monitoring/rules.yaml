# For `rule_files`. `python k8s/dashboards.py` writes this from prometheusrule.yaml.
groups:
  - name: zoray.recording
    rules:
      # Without the labels of the pod: a resumed run has another coordinator.
      - record: zoray:eval_loss:latest
        expr: avg without (instance, pod, container, endpoint) (zoray_eval_loss)
  - name: zoray.alerts
    rules:
      - alert: ZorayRunFailed
        # The metrics end with the run, so this looks back for an hour. It ends earlier if the run starts again.
        expr: >-
          topk by (cluster, namespace, run) (
            1, max by (cluster, namespace, run, reason) (max_over_time(zoray_failure_timestamp_seconds[1h]))
          )
          unless on (cluster, namespace, run) (
            max by (cluster, namespace, run) (max_over_time(zoray_last_commit_timestamp_seconds[1h]))
            > max by (cluster, namespace, run) (max_over_time(zoray_failure_timestamp_seconds[1h]))
          )
        labels:
          severity: critical
        annotations:
          summary: The run {{ $labels.run }} has failed ({{ $labels.reason }}).
          description: >-
            `zoray status {{ $labels.run }}` says why. Nothing that was committed is lost.
      - alert: ZorayJobFailed
        # For a run that was killed, or never started. A RayJob's state comes from KubeRay's operator, that of a plain
        # Job from kube-state-metrics. KubeJobFailed misses a RayJob, which has no Job.
        expr: >-
          max by (cluster, namespace, zoray_job) (
            label_replace(
              kuberay_job_deployment_status{deployment_status="Failed"} == 1, "zoray_job", "$1", "name", "(.+)"
            )
            or label_replace(kube_job_failed{condition="true"} == 1, "zoray_job", "$1", "job_name", "(.+)")
          )
          and on (cluster, namespace, zoray_job) last_over_time(up{zoray_job!=""}[1d])
        labels:
          severity: critical
        annotations:
          summary: The job {{ $labels.zoray_job }} has failed, and is not tried again.
          description: >-
            `kubectl logs -n {{ $labels.namespace }} job/{{ $labels.zoray_job }}` says why, or for a RayJob
            `kubectl describe`. Nothing that was committed is lost: delete the job and its ConfigMap, and apply them
            again.
      - alert: ZorayRunStalled
        # No commit for 15 minutes, and for ten times as long as a step takes on average. The first step has an hour:
        # it comes after the first evaluation, and a linear probe's first step reads all examples. A batch that has
        # grown takes longer than the average, and completes the run in fewer steps.
        expr: >-
          (
            time() - zoray_last_commit_timestamp_seconds
            > clamp_min(10 * zoray_step_duration_seconds_sum / zoray_step_duration_seconds_count, 900)
            or time() - zoray_last_commit_timestamp_seconds > 3600 and zoray_step_duration_seconds_count == 0
          )
          and zoray_progress_steps < zoray_max_steps
          unless time() - zoray_last_commit_timestamp_seconds <= 10 * zoray_next_step_seconds
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The run {{ $labels.run }} has stalled.
          description: >-
            No step has been committed for {{ $value | humanizeDuration }}. `zoray status {{ $labels.run }}` says what
            each replica does.
      - alert: ZorayNoReplicas
        # Not while the first replicas load a large model. ZorayRunStalled covers a start that hangs.
        expr: >-
          zoray_replicas{state="active"} == 0
          unless ignoring (state) (zoray_replicas{state="starting"} > 0 and zoray_run_state{state="starting"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The run {{ $labels.run }} has no replica.
          description: >-
            No replica has been active for five minutes. Does a machine have room for one? The run continues when one joins.
      - alert: ZorayReplicaFlapping
        # More than three, and more than half of the wanted replicas.
        expr: >-
          increase(zoray_replica_events_total{event="lost"}[15m])
          > ignoring (event) clamp_min(zoray_target_replicas / 2, 3)
        labels:
          severity: warning
        annotations:
          summary: Replicas of the run {{ $labels.run }} keep dying.
          description: >-
            {{ $value | humanize }} replicas were lost in 15 minutes. The run's log says why; often memory is short.
      - alert: ZorayDigestDisagreement
        expr: increase(zoray_faults_total{kind="diverged"}[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: Replicas of the run {{ $labels.run }} disagreed on the weights.
          description: >-
            A replica had wrong weights. It was replaced, and its steps are computed again. If this repeats on one machine,
            that machine's memory is faulty; the run's log names it.
      - alert: ZorayWrongSlopes
        expr: increase(zoray_faults_total{kind=~"wrong_slopes|undecided"}[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: Replicas of the run {{ $labels.run }} disagreed on a pass.
          description: >-
            Two replicas ran the same pass and sent different slopes. If a third could tell which was wrong, that GPU or
            machine is avoided and its steps are computed again. Otherwise both replicas are replaced, and their steps
            are computed again. The run's log names them.
      - alert: ZorayFaultyDevice
        expr: zoray_device_faulty > 0
        labels:
          severity: warning
        annotations:
          summary: The run {{ $labels.run }} has left out a faulty device on {{ $labels.machine }}.
          description: >-
            It starts no replica on {{ $labels.machine }} {{ $labels.gpu }}, and its log says why. On Kubernetes, new
            pods may get the same device until you run kubectl cordon {{ $labels.machine }}.
      - alert: ZorayReplicaStuck
        # The series ends with its replica, which may be after a single scrape.
        expr: max_over_time(zoray_replica_stuck[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: A replica of the run {{ $labels.run }} is stuck.
          description: >-
            {{ $labels.replica }} on {{ $labels.host }} makes no progress in {{ $labels.phase }}. The run replaces it
            after stall_timeout, and its log has the stacks.
      - alert: ZorayOutlierPasses
        expr: increase(zoray_outlier_passes_total[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: Passes of the run {{ $labels.run }} lie far from the others.
          description: >-
            Robust aggregation has kept {{ $value | humanize }} passes in 15 minutes from spoiling their steps. Look for
            damaged examples, or raise check_share to find a faulty machine.
      - alert: ZorayCoordinatorFlapping
        # Without the labels of the pod: each coordinator may have another one.
        expr: >-
          max without (instance, pod) (max_over_time(zoray_faults_total{kind="takeovers"}[15m]))
          - min without (instance, pod) (min_over_time(zoray_faults_total{kind="takeovers"}[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: Coordinators of the run {{ $labels.run }} keep dying.
          description: >-
            There were {{ $value | humanize }} takeovers in 15 minutes. The run's log says why; often memory is short.
      - alert: ZorayRewardFailing
        expr: increase(zoray_failed_rewards_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Completions of the run {{ $labels.run }} get no reward.
          description: >-
            A reward function or a judge raises, takes too long, or returns no number. The run's log says which, with
            the traceback. Five steps in a row without any reward end the run.
      - alert: ZorayNonFiniteScalars
        # Not if missing rewards explain half of them. Replicas report those some seconds after the step.
        expr: >-
          (
            rate(zoray_nonfinite_directions_total[10m]) / rate(zoray_directions_total[10m]) > 0.01
            or increase(zoray_skipped_steps_total[10m]) > 0
          )
          unless rate(zoray_failed_rewards_total[10m]) / rate(zoray_answers_total[10m])
          > 0.5 * rate(zoray_nonfinite_directions_total[10m]) / rate(zoray_directions_total[10m])
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The run {{ $labels.run }} has losses that are not finite.
          description: >-
            More than 1 % of the directions, or a whole step, gave NaN or infinity. Lower epsilon or the learning rate, or
            use bfloat16 instead of float16.
      - alert: ZorayLedgerWriteSlow
        # A large commit to a healthy bucket takes seconds, and a step of a small model little more than its commit.
        # With a delay, replicas may work while it is written.
        expr: >-
          rate(zoray_ledger_append_seconds_sum[10m]) / rate(zoray_step_duration_seconds_sum[10m]) > 0.25
          and rate(zoray_ledger_append_seconds_sum[10m]) / rate(zoray_ledger_append_seconds_count[10m]) > 0.3
          unless zoray_waiting_ratio < 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The ledger of the run {{ $labels.run }} is written slowly.
          description: >-
            Writing commits takes {{ $value | humanizePercentage }} of the run's time, and replicas wait for it.
            Check the run's volume or bucket, and the network between it and the coordinator.
      - alert: ZorayLossDiverging
        expr: >-
          zoray:eval_loss:latest - min_over_time(zoray:eval_loss:latest[1d])
          > 0.2 * min_over_time(zoray:eval_loss:latest[1d])
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The held-out loss of the run {{ $labels.run }} rises.
          description: >-
            It is {{ $value | humanize }} above the best value of the last day, which is 20 % of that or more. Lower the
            learning rate.
