"""What each alert must and must not fire on, as time series of one value a minute in promtool's notation."""

from __future__ import annotations

from typing import NamedTuple


class Case(NamedTuple):
    """`series` by name and labels; whether `alert` fires at `minute`."""

    alert: str
    fires: bool
    minute: int
    series: dict[str, str]


def stalled(last: str, seconds: str, steps: str, committed: str, longest: str = "100+0x90") -> dict[str, str]:
    return {
        "zoray_last_commit_timestamp_seconds": last,
        "zoray_step_duration_seconds_sum": seconds,
        "zoray_step_duration_seconds_count": steps,
        "zoray_committed_steps": committed,
        "zoray_progress_steps": committed,
        "zoray_max_steps": longest,
    }


def none_active(state: str, starting: int) -> dict[str, str]:
    return {
        'zoray_replicas{state="active"}': "0+0x30",
        'zoray_replicas{state="starting"}': f"{starting}+0x30",
        f'zoray_run_state{{state="{state}"}}': "1+0x30",
    }


def lost(events: str, target: int) -> dict[str, str]:
    return {'zoray_replica_events_total{event="lost"}': events, "zoray_target_replicas": f"{target}+0x60"}


def finite(bad: str, probed: str, skipped: str = "0+0x60") -> dict[str, str]:
    return {
        "zoray_nonfinite_directions_total": bad,
        "zoray_directions_total": probed,
        "zoray_skipped_steps_total": skipped,
    }


def rewards(failing: str) -> dict[str, str]:
    return {"zoray_failed_rewards_total": failing, "zoray_answers_total": "0+80x60"}


def append(writing: str, commits: str = "0+10x60") -> dict[str, str]:
    """Steps follow each other without a pause. `writing` counts the seconds of them that went to their commits."""
    return {
        "zoray_ledger_append_seconds_sum": writing,
        "zoray_ledger_append_seconds_count": commits,
        "zoray_step_duration_seconds_sum": "0+60x60",
    }


def failed(last_commit: str) -> dict[str, str]:
    """Pod a fails in the tenth minute, and is scraped once more. `last_commit` is of pod b."""
    return {
        'zoray_last_commit_timestamp_seconds{pod="a"}': "0+60x9 540 stale",
        'zoray_failure_timestamp_seconds{pod="a",reason="numerics"}': "_x10 590 stale",
        'zoray_last_commit_timestamp_seconds{pod="b"}': last_commit,
    }


def job(state: str, namespace: str = "n") -> dict[str, str]:
    """The pod of the job `j` is there for five minutes, and never replies. `state` is 1 from the tenth minute on."""
    return {f'up{{namespace="{namespace}",zoray_job="j"}}': "0+0x5 stale", state: "_x10 1+0x60"}


RAYJOB = 'kuberay_job_deployment_status{{namespace="n",name="{}",uid="u",deployment_status="{}"}}'
JOB = 'kube_job_failed{{namespace="n",job_name="{}",condition="{}"}}'
TEN_MINUTES = ("0+60x10 600+0x80", "0+60x90", "0+60x90", "0+1x10 10+0x80")
"""Arguments of `stalled` for a run with steps of a second, whose last commit is in the tenth minute."""

CASES = (
    Case("ZorayRunFailed", False, 9, failed("_")),
    Case("ZorayRunFailed", True, 10, failed("_")),
    Case("ZorayRunFailed", True, 60, failed("_")),
    # It is resumed in another pod; and fails there again.
    Case("ZorayRunFailed", False, 25, failed("_x20 1200+60x20")),
    Case(
        "ZorayRunFailed",
        True,
        40,
        failed("_x20 1200+60x5 stale") | {'zoray_failure_timestamp_seconds{pod="b",reason="failed"}': "_x26 1550"},
    ),
    # It fails before it has a coordinator; it ends well.
    Case("ZorayRunFailed", True, 20, {'zoray_failure_timestamp_seconds{reason="exit status 2"}': "_x10 590 stale"}),
    Case("ZorayRunFailed", False, 20, {"zoray_last_commit_timestamp_seconds": "0+60x9 stale"}),
    Case("ZorayJobFailed", True, 30, job(RAYJOB.format("j", "Failed"))),
    Case("ZorayJobFailed", False, 30, job(RAYJOB.format("j", "Retrying"))),
    Case("ZorayJobFailed", False, 30, job(RAYJOB.format("j", "Complete"))),
    Case("ZorayJobFailed", False, 30, job(RAYJOB.format("other", "Failed"))),
    Case("ZorayJobFailed", True, 30, job(JOB.format("j", "true"))),
    Case("ZorayJobFailed", False, 30, job(JOB.format("j", "false"))),
    Case("ZorayJobFailed", False, 30, job(JOB.format("j", "true"), namespace="other")),
    # A step a second until the tenth minute, then none.
    Case("ZorayRunStalled", True, 30, stalled("0+60x10 600+0x80", "0+60x90", "0+60x90", "0+1x10 10+0x80")),
    Case("ZorayRunStalled", False, 20, stalled("0+60x10 600+0x80", "0+60x90", "0+60x90", "0+1x10 10+0x80")),
    # A grown batch has completed the run in ten steps; a shrunken one has not in as many as max_steps.
    Case("ZorayRunStalled", False, 30, stalled(*TEN_MINUTES) | {"zoray_progress_steps": "0+10x10 100+0x80"}),
    Case("ZorayRunStalled", True, 30, stalled(*TEN_MINUTES, "10+0x90") | {"zoray_progress_steps": "5+0x90"}),
    # The schedule makes the next step 200 times as long as those so far.
    Case("ZorayRunStalled", False, 30, stalled(*TEN_MINUTES) | {"zoray_next_step_seconds": "200+0x90"}),
    Case("ZorayRunStalled", True, 50, stalled(*TEN_MINUTES) | {"zoray_next_step_seconds": "200+0x90"}),
    # Never a step: there is no mean to compare with, and the first one has an hour.
    Case("ZorayRunStalled", False, 50, stalled("0+0x90", "0+0x90", "0+0x90", "0+0x90")),
    Case("ZorayRunStalled", True, 70, stalled("0+0x90", "0+0x90", "0+0x90", "0+0x90")),
    # Steps of ten minutes, and one that takes forty; a run at its last step; one that goes on.
    Case("ZorayRunStalled", False, 50, stalled("600+0x90", "600+0x90", "1+0x90", "1+0x90")),
    Case("ZorayRunStalled", False, 60, stalled("600+0x90", "1+0x90", "1+0x90", "100+0x90")),
    Case("ZorayRunStalled", False, 60, stalled("0+60x90", "0+60x90", "0+60x90", "0+1x90")),
    Case("ZorayNoReplicas", True, 15, {'zoray_replicas{state="active"}': "2+0x5 0+0x30"}),
    Case("ZorayNoReplicas", False, 9, {'zoray_replicas{state="active"}': "2+0x5 0+0x3 2+0x30"}),
    Case("ZorayNoReplicas", False, 15, {'zoray_replicas{state="starting"}': "0+0x30"}),
    Case("ZorayNoReplicas", True, 6, none_active("starting", starting=0)),
    Case("ZorayNoReplicas", False, 15, none_active("starting", starting=1)),
    Case("ZorayNoReplicas", True, 15, none_active("running", starting=1)),
    Case("ZorayReplicaFlapping", True, 15, lost("0+1x60", 2)),
    Case("ZorayReplicaFlapping", False, 15, lost("0+0x5 1+0x3 2+0x50", 2)),
    Case("ZorayReplicaFlapping", False, 15, lost("0+1x60", 100)),
    Case("ZorayDigestDisagreement", True, 10, {'zoray_faults_total{kind="diverged"}': "0+0x5 1+0x30"}),
    Case("ZorayDigestDisagreement", False, 10, {'zoray_faults_total{kind="diverged"}': "1+0x30"}),
    Case("ZorayDigestDisagreement", False, 10, {'zoray_faults_total{kind="late"}': "0+1x30"}),
    Case("ZorayWrongSlopes", True, 10, {'zoray_faults_total{kind="wrong_slopes"}': "0+0x5 1+0x30"}),
    Case("ZorayWrongSlopes", True, 10, {'zoray_faults_total{kind="undecided"}': "0+0x5 1+0x30"}),
    Case("ZorayWrongSlopes", False, 10, {'zoray_faults_total{kind="late"}': "0+1x30"}),
    Case("ZorayFaultyDevice", True, 1, {'zoray_device_faulty{machine="node-7",gpu="GPU-8f3a1c2e"}': "1 1"}),
    Case("ZorayFaultyDevice", False, 3, {'zoray_device_faulty{machine="node-7",gpu="GPU-8f3a1c2e"}': "1 1 stale"}),
    Case("ZorayReplicaStuck", True, 3, {'zoray_replica_stuck{replica="r1",host="w2",phase="a pass"}': "1 1 stale"}),
    Case("ZorayReplicaStuck", False, 9, {'zoray_replica_stuck{replica="r1",host="w2",phase="a pass"}': "1 1 stale"}),
    Case("ZorayOutlierPasses", True, 15, {"zoray_outlier_passes_total": "0+1x30"}),
    Case("ZorayOutlierPasses", False, 15, {"zoray_outlier_passes_total": "0+0x5 1+0x30"}),
    Case("ZorayCoordinatorFlapping", True, 15, {'zoray_faults_total{kind="takeovers"}': "0+1x30"}),
    Case("ZorayCoordinatorFlapping", False, 15, {'zoray_faults_total{kind="takeovers"}': "0+0x5 1+0x30"}),
    Case("ZorayNonFiniteScalars", True, 15, finite("0+1x60", "0+16x60")),
    Case("ZorayNonFiniteScalars", True, 15, finite("0+0x60", "0+1600x60", "0+0x8 1+0x50")),
    Case("ZorayNonFiniteScalars", False, 15, finite("0+1x60", "0+1600x60")),
    # Missing rewards explain the skipped steps, or are too few for that.
    Case("ZorayNonFiniteScalars", False, 15, finite("0+8x60", "0+16x60", "0+1x60") | rewards("0+40x60")),
    Case("ZorayNonFiniteScalars", True, 15, finite("0+8x60", "0+16x60", "0+1x60") | rewards("0+1x60")),
    Case("ZorayRewardFailing", True, 15, rewards("0+0x8 1+0x50")),
    Case("ZorayRewardFailing", False, 25, rewards("0+0x8 1+0x50")),
    Case("ZorayLedgerWriteSlow", True, 30, append("0+20x60")),
    # Healthy buckets: a second for each step of 30 s, and 50 ms for each step of 100 ms.
    Case("ZorayLedgerWriteSlow", False, 30, append("0+2x60", "0+2x60")),
    Case("ZorayLedgerWriteSlow", False, 30, append("0+30x60", "0+600x60")),
    # With a delay, replicas may or may not wait for it.
    Case("ZorayLedgerWriteSlow", False, 30, append("0+20x60") | {"zoray_waiting_ratio": "0.05+0x60"}),
    Case("ZorayLedgerWriteSlow", True, 30, append("0+20x60") | {"zoray_waiting_ratio": "0.3+0x60"}),
    # Slow for some minutes only.
    Case("ZorayLedgerWriteSlow", False, 31, append("0+1x20 60+40x3 181+1x35")),
    Case("ZorayLossDiverging", True, 60, {"zoray_eval_loss": "2+0x30 2.5+0x60"}),
    Case("ZorayLossDiverging", False, 95, {"zoray_eval_loss": "4-0.01x120"}),
    Case("ZorayLossDiverging", False, 60, {"zoray_eval_loss": "2+0x30 2.3+0x60"}),
    # A burst that is over within minutes.
    Case("ZorayLossDiverging", False, 45, {"zoray_eval_loss": "2+0x30 6+0x3 2+0x60"}),
    # Another pod goes on with the run: one run, one history.
    Case(
        "ZorayLossDiverging",
        True,
        95,
        {'zoray_eval_loss{pod="a"}': "2+0x60", 'zoray_eval_loss{pod="b"}': "_x60 3+0x60"},
    ),
)
