"""The metrics of a run for Prometheus. metrics.toml declares them, and `frontend` serves them."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import PurePath
from typing import Any

import psutil
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics

from actors.membership.names import replica_guest
from actors.membership.roster import Membership, ReplicaPhase, gpu_of, machine_of
from actors.metrics.metrics import exported
from actors.metrics.status import Progress, Split, distinct_per_second
from actors.protocol.messages import Counters, StepRecord
from actors.protocol.state import State
from zoray.ledger.evaluation import LOSS, CompletionReport, Evaluation, Metric
from zoray.step.rollouts.statistics import by_function
from zoray.system.release import __version__

# By default, every counter has a second series that says when it was created.
disable_created_metrics()  # type: ignore[no-untyped-call]

_BUCKETS = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000, 3000)
_REPLICA_INTERVAL = 5.0
"""Seconds between two updates of the metrics that each replica has."""

_PRIVATE_RESOLUTION = 600
"""Seconds to which a private run rounds down the time of its last commit. The alert on stalls needs no more."""

_KINDS: dict[str, Callable[..., Any]] = {
    "gauge": Gauge,
    "counter": Counter,
    "histogram": partial(Histogram, buckets=_BUCKETS),
}

_NO_FAULTS = ("checks", "steps_redone")
"""The `Counters` that have a metric of their own."""


class Exporter:
    """Metrics of one run. All have the label `run`. They need no token, so no label has a text or a path."""

    def __init__(self, run: str, model: str, max_steps: int, estimator: str = "spsa") -> None:
        self.registry = CollectorRegistry()
        self._run = run
        self._replicas_updated = -_REPLICA_INTERVAL
        self._faults = Counters()
        self._memory_sizes: dict[str, Mapping[str, int]] = {}
        self._shard_sizes: dict[str, list[dict[str, float]]] = {}
        self._metrics = {
            metric.name: _KINDS[metric.kind](
                f"zoray_{metric.name}", metric.help, ("run", *metric.labels), registry=self.registry
            )
            for metric in exported()
        }
        self._of_columns = [metric for metric in exported() if metric.column and metric.name != LOSS.name]
        self._set_state("starting")
        if not re.fullmatch(r"\w[\w.-]*/[\w.-]+", model):  # as on the hub
            model = PurePath(model.partition("?")[0]).name
        self._series("run_info", __version__, model, estimator).set(1)
        # A counter that starts at 0 shows its first increase. A gauge has no series before its first value, since a
        # loss of 0 would be the best there ever was.
        for metric in exported():
            if metric.kind != "gauge" and not metric.labels:
                self._series(metric.name)
        for name, values in (
            ("replica_events_total", ("started", "joined", "left", "lost")),
            ("exchanged_bytes_total", ("sent", "received")),
            ("faults_total", [kind for kind in Counters.__slots__ if kind not in _NO_FAULTS]),
        ):
            for value in values:
                self._series(name, value)
        self._set(max_steps=max_steps, committed_steps=0, progress_steps=0)
        self._set(last_commit_timestamp_seconds=time.time())
        self._series("coordinator_memory_bytes").set_function(lambda: psutil.Process().memory_info().rss)

    def update(self, members: Membership, state: State) -> None:
        """Note what the training loop knows of faults and replicas."""
        now = time.monotonic()
        self.count_faults(state.counters)
        if now - self._replicas_updated < _REPLICA_INTERVAL:
            return
        self._replicas_updated = now
        self._set_state("stopping" if state.stopping else "running")
        self.count_replicas(members)
        replying = [member.owner for member in state.members.values() if member.status.is_sound]
        for site in state.settings.sites:
            self._series("site_replicas", site).set(replying.count(site))
        self._clear("replica_lag_steps", "replica_memory_bytes")
        for name, member in state.members.items():
            self._series("replica_lag_steps", name).set(state.step - member.held)
            for kind, size in self._memory_sizes.get(name, {}).items():
                self._series("replica_memory_bytes", name, kind).set(size)
        self._clear("host_memory_bytes")
        for name, place in members.everyone.items():
            for node, sizes in zip(place.nodes, self._shard_sizes.get(name, ()), strict=False):
                for kind, part in sizes.items():
                    self._series("host_memory_bytes", members.host(node), kind).inc(part)

    def count_replicas(self, members: Membership) -> None:
        """Record how many replicas there should be, and how many there are."""
        self._set(target_replicas=members.wanted + len(members.guests))
        phases = [replica.phase for replica in members.everyone.values()]
        for phase in ReplicaPhase:
            self._series("replicas", phase.value).set(phases.count(phase))
        self._clear("guest_replicas")
        for name, place in members.guests.items():
            self._series("guest_replicas", replica_guest(name), place.phase.value).inc()

    def count_sick(self, members: Membership) -> None:
        """Record which replicas are stuck, and which machines and GPUs get no replica."""
        self._clear("replica_stuck")
        for name, place in members.everyone.items():
            if place.stuck_in:
                self._series("replica_stuck", name, members.hosts_of(name), place.stuck_in).set(1)
        self._clear("machine_left_out", "device_faulty")
        for device in members.faulty:
            machine = machine_of(device)
            self._series("device_faulty", members.hosts.get(machine, machine), gpu_of(device)).set(1)
        for node in members.unusable.intersection(members.hosts):
            self._series("machine_left_out", members.host(node)).set(1)

    def count_machine_time(self, seconds: Mapping[str, float]) -> None:
        """Record the run's machine-seconds by use. They are no counters: a rollback turns passes into repeated ones."""
        for use, total in seconds.items():
            self._series("machine_seconds", use).set(total)

    def gpus_read(self, readings: Iterable[tuple[str, str, str, float]]) -> None:
        """Replace the series of GPUs by these, each given as its gauge, host, GPU and value."""
        self._clear("gpu_utilization_ratio", "gpu_memory_bytes")
        for name, host, gpu, value in readings:
            self._series(name, host, gpu).set(value)

    def ended(self, reason: str) -> None:
        """Record that the run is "done" or "stopped"."""
        self._set_state(reason)

    def count_faults(self, counters: Counters) -> None:
        """Bring the counters of faults and checks to these values."""
        if counters is self._faults:
            return
        for kind, value in asdict(counters).items():
            counter = self._series(f"{kind}_total") if kind in _NO_FAULTS else self._series("faults_total", kind)
            counter.inc(value - getattr(self._faults, kind))
        self._faults = counters

    def failed(self, reason: str) -> None:
        """Record that the run ends with an error. `reason` is that of `Finish`, or `reward`."""
        self._series("failure_timestamp_seconds", reason).set_to_current_time()
        self._set_state("failed")

    def estimated(self, remaining: float) -> None:
        """Record how many seconds the remaining steps will take."""
        self._set(remaining_seconds=remaining)

    def expects_step(self, seconds: float) -> None:
        """Record how long the next step should take. With a larger batch that is longer than the steps so far."""
        self._set(next_step_seconds=seconds)

    def advanced(self, progress: Progress) -> None:
        """Record the run's progress, its noise scale and its waiting. These have no series while they are not known."""
        self._set(progress_steps=progress.completed)
        bound = "at least" if progress.noise_is_lower_bound else "about"
        values = {"noise_scale_examples": progress.noise_scale, "useful_replicas": progress.useful_replicas}
        for name, value in values.items():
            self._clear(name)
            if value is not None:
                self._series(name, bound).set(value)
        if progress.waiting is None:
            self._clear("waiting_ratio", "advised_delay")
        else:
            self._set(waiting_ratio=progress.waiting, advised_delay=progress.advised_delay)

    def begin(self, step: int) -> None:
        """Record that the run goes on from this step."""
        self._set(committed_steps=step, last_commit_timestamp_seconds=time.time())

    def note_preparation(self) -> None:
        """Record that a run which has not begun makes progress with its data."""
        self._set(last_commit_timestamp_seconds=time.time())

    def changed(self, event: str) -> None:
        """Record that a replica was "started", has "joined", has "left" as it was asked to, or was "lost"."""
        self._series("replica_events_total", event).inc()

    def memory(self, replica: str, sizes: Mapping[str, int], shards: Sequence[Mapping[str, int]] = ()) -> None:
        """Record how many bytes of memory a replica uses, by kind: in all, and in each of its processes."""
        self._shard_sizes[replica] = [{kind: float(shard.get(kind, 0)) for kind in sizes} for shard in shards]
        self._memory_sizes[replica] = sizes

    def exchanged(self, sent: int, received: int) -> None:
        """Count bytes that were exchanged with replicas."""
        self._series("exchanged_bytes_total", "sent").inc(sent)
        self._series("exchanged_bytes_total", "received").inc(received)

    def gathered(self, size: int) -> None:
        """Count bytes that were exchanged inside a replica."""
        self._series("gathered_bytes_total").inc(size)

    def transferred(self, activation_bytes: int, waiting_share: float | None) -> None:
        """Count the bytes of activations inside a replica, and record the share of waiting for any transfer."""
        self._series("activation_bytes_total").inc(activation_bytes)
        if waiting_share is not None:
            self._set(transfer_wait_ratio=waiting_share)

    def evaluated(self, evaluation: Evaluation, metric: Metric = LOSS, step: int | None = None) -> None:
        """Record a complete evaluation, of the weights at a step."""
        if step is not None:
            self._set(eval_step=step)
        for name, value in (("eval_accuracy_ratio", evaluation.accuracy), ("eval_score", evaluation.score)):
            # A stored row may have 0 for what its task lacks, so a series begins with its first nonzero value.
            if value is not None and (value or any(metric.samples for metric in self._metrics[name].collect())):
                self._set(**{name: value})
        self._clear("eval_metric")  # a score that is lost has no series
        for sums in evaluation.metrics:
            if sums.mean is not None:
                self._series("eval_metric", sums.name).set(sums.mean)
        self._set_metric("eval_", metric, evaluation.loss)

    def sites_evaluated(self, evaluations: Mapping[str, Evaluation]) -> None:
        """Record each site's part of an evaluation."""
        for site, evaluation in evaluations.items():
            self._series("site_eval_loss", site).set(evaluation.loss)
            if evaluation.accuracy is not None:
                self._series("site_eval_accuracy_ratio", site).set(evaluation.accuracy)

    def _set_metric(self, prefix: str, metric: Metric, loss: float) -> None:
        """Set a metric's gauge. One without a gauge of its own is exported as the loss that it stands for."""
        shown = metric if metric.name in self._metrics else LOSS
        self._set(**{prefix + shown.name: shown.value(loss)})

    def count_completions(self, report: CompletionReport) -> None:
        """Count the completions that a replica has reported."""
        self._set(reward_spread=report.spread)
        self._series("answers_total").inc(report.answers)
        self._series("answer_tokens_total").inc(report.tokens)
        self._series("failed_rewards_total").inc(report.failed)
        if math.isfinite(report.best[0]):
            self._series("sample_reward", "best").set(report.best[0])
            self._series("sample_reward", "worst").set(report.worst[0])

    def committed(
        self, record: StepRecord, split: Split, row: Mapping[str, float], trainable: int = 0, metric: Metric = LOSS
    ) -> None:
        """Record a committed step. `row` is its row of `metrics/steps.jsonl`."""
        assert record.update is not None
        is_private = "epsilon" in row
        for gauge in self._of_columns:
            if gauge.column in row and (gauge.with_privacy or not is_private):
                self._series(gauge.name).set(row[gauge.column])
        if not is_private and (speed := distinct_per_second(row)) is not None:
            self._series("examples_per_second").set(speed)
        for function, mean in by_function(row).items():
            self._series("function_reward", function).set(mean)
        for guest, passes in record.guest_passes.items():
            self._series("guest_passes_total", guest).inc(passes)
        now = time.time()
        if is_private:  # a private run tells neither its loss nor its times
            now -= now % _PRIVATE_RESOLUTION
        else:
            self._set_metric("", metric, row["loss"])
            self._series("step_duration_seconds").observe(split.total)
            for phase in ("probe", "commit", "wait"):
                self._series("step_phase_seconds_total", phase).inc(getattr(split, phase))
        self._set(committed_steps=record.step + 1, last_commit_timestamp_seconds=now)
        self._series("ledger_append_seconds").observe(record.durable - record.decided)
        self._series("tokens_total").inc(row["tokens"])
        self._series("examples_total").inc(row.get("batch_size", 0))
        self._series("directions_total").inc(row["directions"])
        self._series("nonfinite_directions_total").inc(row["nonfinite"])
        self._series("outlier_passes_total").inc(record.update.outliers)
        if not record.update.commit.applied:
            self._series("skipped_steps_total").inc()
        # Data-parallel training sends each gradient as 2 bytes from every replica.
        self._series("data_parallel_bytes_total").inc(2 * trainable * record.replicas)

    def _series(self, name: str, *labels: str) -> Any:
        return self._metrics[name].labels(self._run, *labels)

    def _clear(self, *names: str) -> None:
        for name in names:
            self._metrics[name].clear()

    def _set_state(self, state: str) -> None:
        self._clear("run_state")
        self._series("run_state", state).set(1)

    def _set(self, **values: float) -> None:
        for name, value in values.items():
            self._series(name).set(value)
