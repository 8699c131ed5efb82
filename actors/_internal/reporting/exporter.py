"""The metrics of a run for Prometheus. `server` serves them, and `docs/metrics.md` is made of their help texts."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

import psutil
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics

from actors._internal.reporting.status import Progress, Split
from zoray._core import __version__
from zoray._core.evaluation import LOSS, CompletionReport, Evaluation, Metric
from zoray._core.lookup.old_names import old_arguments, old_members
from zoray._core.protocol.membership import Membership, ReplicaPhase
from zoray._core.protocol.messages import Counters, StepRecord, replica_guest
from zoray._core.protocol.state import State
from zoray._core.rollouts.statistics import by_function

# By default, every counter has a second series that says when it was created.
disable_created_metrics()  # type: ignore[no-untyped-call]

_BUCKETS = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000, 3000)
_REPLICA_INTERVAL = 5.0
"""Seconds between two updates of the metrics that each replica has."""

_SAMPLE_INTERVAL = 60.0
"""Seconds between two sample completions. Each text is a new series for Prometheus."""

_SAMPLE_LENGTH = 200

_PRIVATE_RESOLUTION = 600
"""Seconds to which a private run rounds down the time of its last commit. The alert on stalls needs no more."""

_OF_COLUMNS = {
    "learning_rate": "learning_rate",
    "gradient_rms": "projected_gradient_rms",
    "gradient_noise": "gradient_noise_ratio",
    "step_factor": "step_factor",
    "goodput": "goodput_ratio",
    "epsilon": "privacy_epsilon",
    "completion_length": "completion_tokens",
    "cut_share": "cut_completions_ratio",
    "no_signal_share": "groups_without_signal_ratio",
    "entropy": "entropy",
    "turns": "episode_turns",
    "tool_calls": "episode_tool_calls",
    "tool_errors": "episode_tool_errors",
    "tool_seconds": "episode_tool_seconds",
    "cut_replies": "episode_cut_replies",
    "batch_size": "step_examples",
    "examples_per_second": "examples_per_second",
    "distinct_examples": "step_distinct_examples",
    "forwards": "step_forwards",
    "passes": "step_passes",
    "gain": "step_gain",
}
"""The gauge of each column that a step's row may have."""

_GAUGES = {
    "loss": "Mean training loss of the last step; none with rewards or privacy.",
    "eval_loss": "Held-out loss of the latest evaluation; none with rewards.",
    "eval_accuracy_ratio": "Share of held-out examples classified right in the latest evaluation, once above 0.",
    "eval_score": "Latest eval score: F1 of generated text, or that of a function. None before it is nonzero.",
    "reward": "Mean reward of the last step's completions.",
    "eval_reward": "Mean reward of held-out prompts in the latest evaluation.",
    "reward_spread": "Standard deviation of the rewards in a recent pass.",
    "completion_tokens": "Mean length of the last step's completions.",
    "cut_completions_ratio": "Share of the last step's completions that reached max_new_tokens.",
    "groups_without_signal_ratio": "Share of the last step's prompts whose completions all have one reward.",
    "entropy": "Mean -log p of the tokens that the last step sampled, in nats.",
    "episode_turns": "Mean number of the model's turns in an episode of the last step.",
    "episode_tool_calls": "Mean number of tool calls in an episode of the last step.",
    "episode_tool_errors": "Mean number of calls in an episode that failed, hung or were malformed.",
    "episode_tool_seconds": "Mean time that tools and the environment took in an episode.",
    "episode_cut_replies": "Mean number of replies in an episode that were too long, and were cut.",
    "privacy_epsilon": "Privacy budget that is spent; with sites, the most of any.",
    "learning_rate": "Learning rate of the last step.",
    "projected_gradient_rms": "Root mean square of the last step's slopes; with adamw, of a pass's gradient.",
    "gradient_noise_ratio": "Share of the batches' noise in the last step's squared slopes. Average it over steps.",
    "step_factor": "By how much steps are shortened because the loss has risen; 1 if it has not.",
    "goodput_ratio": "Share of the replicas' time that went into committed passes, over the whole run.",
    "waiting_ratio": "Share of the replicas' time that recent steps spent waiting.",
    "transfer_wait_ratio": "Share of the time of recent passes in which they waited for weights or activations.",
    "advised_delay": "The delay with which a new run would wait less; 0 if none is advised.",
    "step_examples": "Examples in the last step, with SPSA once for each direction; with sites, at each.",
    "step_distinct_examples": "Different examples in the last step; with sites, at each.",
    "step_forwards": "Losses of single examples that SPSA computed in the last step; 0 with backprop.",
    "examples_per_second": "Speed of recent steps in zoray_step_examples, without evaluations; with sites, at each.",
    "step_passes": "Passes in the last step.",
    "step_gain": "Steps of the first size that would learn as much as the last step.",
    "max_steps": "Length of the run, in steps of its first size.",
    "progress_steps": "Progress in steps of the first size. The run is complete at max_steps.",
    "committed_steps": "Steps in the ledger.",
    "remaining_seconds": "Estimated time that the remaining steps will take, without evaluations.",
    "next_step_seconds": "Estimated time of the next step.",
    "target_replicas": "Replicas there should be, with those of guests.",
    "last_commit_timestamp_seconds": "When the latest step was committed; at first, when the run began or went on.",
    "coordinator_memory_bytes": "Memory of the coordinator.",
}
_OF_GPUS = {
    "gpu_utilization_ratio": "Utilization of a GPU in one of the run's machines, as Ray measures it.",
    "gpu_memory_bytes": "Used memory of a GPU in one of the run's machines, as Ray measures it.",
}
_TOTALS = {
    "tokens_total": "Training tokens.",
    "examples_total": "Training examples; with sites, of each.",
    "directions_total": "Directions probed; with backprop, slopes committed.",
    "gathered_bytes_total": "Bytes inside replicas: all weights that shards have gathered. Reported every 15 s.",
    "activation_bytes_total": "Bytes inside replicas: all that the shards of pipelines have sent. Reported every 15 s.",
    "data_parallel_bytes_total": "Bytes that data-parallel training would have sent for the same steps.",
    "nonfinite_directions_total": "Directions left out because a loss was not finite.",
    "skipped_steps_total": "Steps without a finite probe.",
    "checks_total": "Passes that another replica has repeated, to check their slopes.",
    "outlier_passes_total": "Passes five times as far from a robust aggregate as the median pass.",
    "answers_total": "Completions generated.",
    "answer_tokens_total": "Tokens of generated completions.",
    "failed_rewards_total": "Completions without a reward.",
}


@old_members(answered="count_completions")
class Exporter:
    """Metrics of one run. All have the label `run`."""

    def __init__(self, run: str, model: str, max_steps: int, estimator: str = "spsa") -> None:
        self.registry = CollectorRegistry()
        self._run = run
        self._replicas_updated = -_REPLICA_INTERVAL
        self._faults = Counters()
        self._memory_sizes: dict[str, Mapping[str, int]] = {}
        self._shard_sizes: dict[str, list[dict[str, float]]] = {}
        make = self._make
        self._state = make(
            Gauge, "run_state", "Always 1; the run is starting, running, stopping, done, stopped or failed.", "state"
        )
        self._set_state("starting")
        self._site_replicas = make(Gauge, "site_replicas", "Replicas of a site that reply; 0 while it is away.", "site")
        self._site_loss = make(
            Gauge, "site_eval_loss", "Latest held-out loss of a site, or its negative reward.", "site"
        )
        self._site_accuracy = make(Gauge, "site_eval_accuracy_ratio", "Latest held-out accuracy of a site.", "site")
        self._has_accuracy = False
        self._guest_replicas = make(Gauge, "guest_replicas", "Replicas of a guest, by state.", "guest", "state")
        self._guest_passes = make(Counter, "guest_passes_total", "Committed passes of a guest.", "guest")
        info = make(Gauge, "run_info", "Always 1; says what runs.", "version", "model", "estimator")
        info.labels(run, __version__, model, estimator).set(1)
        self._failure = make(
            Gauge,
            "failure_timestamp_seconds",
            "When the run failed. The reason is numerics, reward, storage or failed.",
            "reason",
        )
        # A gauge has no series before its first value: a loss of 0 would be the best there ever was.
        self._gauges = {name: make(Gauge, name, text) for name, text in _GAUGES.items()}
        self._totals = {name: make(Counter, name, text).labels(run) for name, text in _TOTALS.items()}
        self._functions = make(Gauge, "function_reward", "Mean of a reward function in the last step.", "function")
        self._samples = make(
            Gauge,
            "sample_reward",
            "Reward of the best and the worst completion of a recent pass.",
            "rank",
            "completion",
        )
        self._samples_updated = -_SAMPLE_INTERVAL
        self._noise_scale = make(Gauge, "noise_scale_examples", "Batch with as much noise as signal.", "bound")
        self._useful_replicas = make(Gauge, "useful_replicas", "Replicas the run can use: about, or at least.", "bound")
        self._replicas = make(Gauge, "replicas", "Replicas that are starting, active or leaving, with guests.", "state")
        self._stuck = make(Gauge, "replica_stuck", "1 for a replica without progress.", "replica", "host", "phase")
        self._left_out = make(Gauge, "machine_left_out", "1 for a machine that is faulty, or is excluded.", "host")
        self._lag = make(Gauge, "replica_lag_steps", "Committed steps a replica is not known to hold.", "replica")
        self._memory = make(Gauge, "replica_memory_bytes", "Memory: resident, its peak, on GPUs.", "replica", "kind")
        self._host_memory = make(Gauge, "host_memory_bytes", "Memory of the replicas on a host.", "host", "kind")
        self._machine_seconds = make(
            Gauge, "machine_seconds", "Machine time so far: passes, starting, waiting, evaluating, repeated.", "use"
        )
        self._gpus = {name: make(Gauge, name, text, "host", "gpu") for name, text in _OF_GPUS.items()}
        self._replica_events = make(Counter, "replica_events_total", "Replicas started, joined, left or lost.", "event")
        self._step_seconds = make(
            Histogram, "step_duration_seconds", "Duration of a step, without evaluations."
        ).labels(run)
        self._append_seconds = make(Histogram, "ledger_append_seconds", "Time to write a commit to disk.").labels(run)
        self._phase_seconds = make(
            Counter, "step_phase_seconds_total", "A replica's seconds in passes (probe), commit and wait.", "phase"
        )
        self._bytes = make(Counter, "exchanged_bytes_total", "Bytes between replicas, also to summers.", "flow")
        self._faults_by_kind = make(Counter, "faults_total", "Faults; docs/operations.md has the kinds.", "kind")
        for counter, values in (
            (self._replica_events, ("started", "joined", "left", "lost")),
            (self._bytes, ("sent", "received")),
            (self._faults_by_kind, [kind for kind in Counters.__slots__ if kind != "checks"]),
        ):
            for value in values:
                counter.labels(run, value)  # a counter that starts at 0 shows its first increase
        self._set(max_steps=max_steps, committed_steps=0, progress_steps=0)
        self._set(last_commit_timestamp_seconds=time.time())
        self._gauges["coordinator_memory_bytes"].labels(run).set_function(lambda: psutil.Process().memory_info().rss)

    def update(self, members: Membership, state: State) -> None:
        """Note what the training loop knows of faults and replicas."""
        now = time.monotonic()
        self.count_faults(state.counters)
        if now - self._replicas_updated < _REPLICA_INTERVAL:
            return
        self._replicas_updated = now
        self._set_state("stopping" if state.stopping else "running")
        self.count_replicas(members)
        replying = [member.owner for member in state.members.values() if member.is_sound]
        for site in state.settings.sites:
            self._site_replicas.labels(self._run, site).set(replying.count(site))
        self._lag.clear()
        self._memory.clear()
        for name, member in state.live.items():
            self._lag.labels(self._run, name).set(state.step - member.held)
            for kind, size in self._memory_sizes.get(name, {}).items():
                self._memory.labels(self._run, name, kind).set(size)
        self._host_memory.clear()
        for name, place in members.everyone.items():
            for node, sizes in zip(place.nodes, self._shard_sizes.get(name, ()), strict=False):
                for kind, part in sizes.items():
                    self._host_memory.labels(self._run, members.host(node), kind).inc(part)

    def count_replicas(self, members: Membership) -> None:
        """Record how many replicas there should be, and how many there are."""
        self._set(target_replicas=members.wanted + len(members.guests))
        phases = [replica.phase for replica in members.everyone.values()]
        for phase in ReplicaPhase:
            self._replicas.labels(self._run, phase.value).set(phases.count(phase))
        self._guest_replicas.clear()
        for name, place in members.guests.items():
            self._guest_replicas.labels(self._run, replica_guest(name), place.phase.value).inc()

    def count_sick(self, members: Membership) -> None:
        """Record which replicas are stuck, and which machines get no replica."""
        self._stuck.clear()
        for name, place in members.everyone.items():
            if place.stuck_in:
                self._stuck.labels(self._run, name, members.hosts_of(name), place.stuck_in).set(1)
        self._left_out.clear()
        for node in members.unusable.intersection(members.hosts):
            self._left_out.labels(self._run, members.host(node)).set(1)

    def count_machine_time(self, seconds: Mapping[str, float]) -> None:
        """Record the run's machine-seconds by use. They are no counters: a rollback turns passes into repeated ones."""
        for use, total in seconds.items():
            self._machine_seconds.labels(self._run, use).set(total)

    def gpus_read(self, readings: Iterable[tuple[str, str, str, float]]) -> None:
        """Replace the series of GPUs by these, each given as its gauge, host, GPU and value."""
        for gauge in self._gpus.values():
            gauge.clear()
        for name, host, gpu, value in readings:
            self._gpus[name].labels(self._run, host, gpu).set(value)

    def ended(self, reason: str) -> None:
        """Record that the run is "done" or "stopped"."""
        self._set_state(reason)

    def count_faults(self, counters: Counters) -> None:
        """Bring the counters of faults and checks to these values."""
        if counters is self._faults:
            return
        for kind, value in asdict(counters).items():
            counter = self._totals["checks_total"] if kind == "checks" else self._faults_by_kind.labels(self._run, kind)
            counter.inc(value - getattr(self._faults, kind))
        self._faults = counters

    def failed(self, reason: str) -> None:
        """Record that the run ends with an error. `reason` is that of `Finish`, or `reward`."""
        self._failure.labels(self._run, reason).set_to_current_time()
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
        values = {self._noise_scale: progress.noise_scale, self._useful_replicas: progress.useful_replicas}
        for gauge, value in values.items():
            gauge.clear()
            if value is not None:
                gauge.labels(self._run, bound).set(value)
        if progress.waiting is None:
            self._gauges["waiting_ratio"].clear()
            self._gauges["advised_delay"].clear()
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
        self._replica_events.labels(self._run, event).inc()

    def memory(self, replica: str, sizes: Mapping[str, int], shards: Sequence[Mapping[str, int]] = ()) -> None:
        """Record how many bytes of memory a replica uses, by kind: in all, and in each of its processes."""
        self._shard_sizes[replica] = [{kind: float(shard.get(kind, 0)) for kind in sizes} for shard in shards]
        self._memory_sizes[replica] = sizes

    def exchanged(self, sent: int, received: int) -> None:
        """Count bytes that were exchanged with replicas."""
        self._bytes.labels(self._run, "sent").inc(sent)
        self._bytes.labels(self._run, "received").inc(received)

    def gathered(self, size: int) -> None:
        """Count bytes that were exchanged inside a replica."""
        self._totals["gathered_bytes_total"].inc(size)

    def transferred(self, activation_bytes: int, waiting_share: float | None) -> None:
        """Count the bytes of activations inside a replica, and record the share of waiting for any transfer."""
        self._totals["activation_bytes_total"].inc(activation_bytes)
        if waiting_share is not None:
            self._set(transfer_wait_ratio=waiting_share)

    @old_arguments(found="evaluation", rewards="metric")
    def evaluated(self, evaluation: Evaluation, metric: Metric = LOSS) -> None:
        """Record a complete evaluation."""
        for name, value in (("eval_accuracy_ratio", evaluation.accuracy), ("eval_score", evaluation.score)):
            # A task without an accuracy or a score always reports 0, so a series begins with its first nonzero value.
            if value or any(metric.samples for metric in self._gauges[name].collect()):
                self._set(**{name: value})
        self._set_metric("eval_", metric, evaluation.loss)

    def sites_evaluated(self, evaluations: Mapping[str, Evaluation]) -> None:
        """Record each site's part of an evaluation."""
        self._has_accuracy |= any(evaluation.correct for evaluation in evaluations.values())
        for site, evaluation in evaluations.items():
            self._site_loss.labels(self._run, site).set(evaluation.loss)
            if self._has_accuracy:
                self._site_accuracy.labels(self._run, site).set(evaluation.accuracy)

    def _set_metric(self, prefix: str, metric: Metric, loss: float) -> None:
        """Set a metric's gauge. One without a gauge of its own is exported as the loss that it stands for."""
        exported = metric if metric.name in self._gauges else LOSS
        self._set(**{prefix + exported.name: exported.value(loss)})

    def count_completions(self, report: CompletionReport) -> None:
        """Count the completions that a replica has reported."""
        self._set(reward_spread=report.spread)
        self._totals["answers_total"].inc(report.answers)
        self._totals["answer_tokens_total"].inc(report.tokens)
        self._totals["failed_rewards_total"].inc(report.failed)
        if math.isfinite(report.best[0]) and time.monotonic() - self._samples_updated >= _SAMPLE_INTERVAL:
            self._samples_updated = time.monotonic()
            self._samples.clear()
            for rank, (reward, text) in (("best", report.best), ("worst", report.worst)):
                self._samples.labels(self._run, rank, text[:_SAMPLE_LENGTH]).set(reward)

    @old_arguments(rewards="metric")
    def committed(
        self, record: StepRecord, split: Split, row: Mapping[str, float], trainable: int = 0, metric: Metric = LOSS
    ) -> None:
        """Record a committed step. `row` is its row of `metrics/steps.jsonl`."""
        assert record.update is not None
        self._set(**{gauge: row[column] for column, gauge in _OF_COLUMNS.items() if column in row})
        for function, mean in by_function(row).items():
            self._functions.labels(self._run, function).set(mean)
        for guest, passes in record.guest_passes.items():
            self._guest_passes.labels(self._run, guest).inc(passes)
        now = time.time()
        if "epsilon" in row:  # a private run tells neither its loss nor its times
            now -= now % _PRIVATE_RESOLUTION
        else:
            self._set_metric("", metric, row["loss"])
            self._step_seconds.observe(split.total)
            for phase in ("probe", "commit", "wait"):
                self._phase_seconds.labels(self._run, phase).inc(getattr(split, phase))
        self._set(committed_steps=record.step + 1, last_commit_timestamp_seconds=now)
        self._append_seconds.observe(record.durable - record.decided)
        self._totals["tokens_total"].inc(row["tokens"])
        self._totals["examples_total"].inc(row.get("batch_size", 0))
        self._totals["directions_total"].inc(row["directions"])
        self._totals["nonfinite_directions_total"].inc(row["nonfinite"])
        self._totals["outlier_passes_total"].inc(record.update.outliers)
        if not record.update.commit.applied:
            self._totals["skipped_steps_total"].inc()
        # Data-parallel training sends each gradient as 2 bytes from every replica.
        self._totals["data_parallel_bytes_total"].inc(2 * trainable * record.replicas)

    def _make(self, kind: Callable[..., Any], name: str, text: str, *labels: str) -> Any:
        options = {"buckets": _BUCKETS} if kind is Histogram else {}
        return kind(f"zoray_{name}", text, ("run", *labels), registry=self.registry, **options)

    def _set_state(self, state: str) -> None:
        self._state.clear()
        self._state.labels(self._run, state).set(1)

    def _set(self, **values: float) -> None:
        for name, value in values.items():
            self._gauges[name].labels(self._run).set(value)
