"""What happened in each step: in the tables of the run's folder, in its log, in the metrics, and as live progress."""

from __future__ import annotations

import json
import math
import time
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import chain, repeat
from typing import Any

import numpy as np

from actors.metrics.batch_report import Growth, with_batch_of, with_pace
from actors.metrics.exporter import Exporter
from actors.metrics.figures import Completions, Curve, Speed
from actors.metrics.from_rows import with_figures_of
from actors.metrics.machine_time import MachineTime, latest_totals
from actors.metrics.metrics import METRICS
from actors.metrics.status import RECENT, Progress, Split, evaluation_of
from actors.metrics.timeline import EventWriter
from actors.metrics.trackers import Trackers
from actors.metrics.transfers import TransferWaits
from actors.metrics.waiting import NO_DELAY, Delay, Splitter
from actors.protocol.messages import Finish, StepRecord
from actors.storage.run_log import file_logger
from actors.transport.records import Transfers
from zoray.ledger.evaluation import LOSS, CompletionReport, Evaluation, Metric, MetricSums
from zoray.ledger.log import Ledger
from zoray.ledger.store.lock import Term
from zoray.run.class_report import ClassReporter
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.pacing.pace import pace_before
from zoray.upload_names import with_submitted_names

_KEPT_WARNINGS = 100
"""Number of recent warnings that are kept, and not repeated. A run of weeks may have thousands."""

_MOST_WARNINGS = 10
"""Number of warnings after which a completion without a reward is only logged."""

_OF_REPORTS = ("gathered", "activations", "transfer_share")
"""Fields of `Progress` that are columns of a step once a replica has reported them."""

_SAMPLE_LENGTH = 1000
"""Number of characters of a completion that the table of steps keeps."""


class Journal:
    """Writes down what the coordinator reports.

    Args:
        metric: What the loss stands for.
        functions: Names of the reward functions.
        private: Whether passes report the epsilon that is spent. Then no loss and no time of a step is recorded.

    Attributes:
        events, machine_time: The writer of the timeline, and the account of the machines. A private run begins neither.
        reward_failure: Why a completion had no reward in the latest report of any. Empty if all had one.
        also_trained: Number of the evaluated examples that are trained on too, or None while it is not known.
        classes: What adds a classification's scores by class to the rows of evaluations.
        metric_names: Names of the functions of `task.metrics`.
        probe_rows: Number of rows to which a new head was fitted before step 0.
        is_continued: Whether step 0 is the model of an earlier run, or a trained adapter.
        ledger: The run's ledger, once it is open. It tells the progress at `begin` and `rewind`, and a store may record
            its hash beside a digest.
    """

    def __init__(
        self,
        folder: RunFolder,
        exporter: Exporter,
        max_steps: int,
        trackers: Trackers,
        metric: Metric = LOSS,
        functions: Sequence[str] = (),
        private: bool = False,
    ) -> None:
        self.folder = folder
        self.exporter = exporter
        self.progress = Progress(0, max_steps, metric=metric, hides_times=private)
        self.machine_time = MachineTime()
        self.events = EventWriter(folder, self.machine_time.columns)
        self._trackers = trackers
        self._outcome = "failed"  # unless `finish` is called
        self._curve = Curve()
        self._splitter = Splitter()
        self._speed = Speed()
        self._transfer_waits = TransferWaits()
        self._growth = Growth(measures_noise=not private)
        self._completions = Completions(functions)
        self._samples: dict[str, str] = {}
        self._is_takeover = False
        self._eval_digest = ""
        self._held_out_digests: dict[str, str] = {}
        self.train_size = 0
        self._tokens = 0.0
        self._step_factor = 0.0
        self._sent = 0
        self._received = 0
        self._log = file_logger(folder, private=private)
        self.ledger: Ledger | None = None
        self.classes = ClassReporter()
        self.metric_names: Sequence[str] = ()
        self.probe_rows = 0
        self.is_continued = False
        self.reward_failure = ""
        self.also_trained: int | None = None

    def write_during(self, term: Term) -> None:
        """Write no more lines in the log once this term is over."""
        self._log.addFilter(lambda _: term.holds())

    def begin_timeline(self, term: Term, adopted: Collection[str]) -> None:
        """Begin to record events and machine time, with these replicas of the last coordinator. It reads the store."""
        totals = latest_totals(self.folder, self.folder.last("steps") or {})
        locked = datetime.fromisoformat(json.loads(term.claim)["since"]).timestamp()  # by the job, before Ray started
        uncounted = time.time() - (totals["time"] if totals and self._is_takeover else locked)
        self.machine_time.begin(totals, since=time.monotonic() - max(0.0, uncounted))
        self.events.begin(term, adopted)

    def serving(self, metrics_url: str) -> None:
        """Tell the user where the run's server is."""
        self.progress = replace(self.progress, metrics_url=metrics_url)
        self.say(f"the run's page is at {self.progress.page_url}")

    def carry_on_counting(self) -> None:
        """Go on from the bytes that the earlier coordinators of this job have exchanged."""
        self._is_takeover = True
        last = self.folder.last("steps") or {}
        totals = {name: last.get(name, 0) for name in ("sent", "received", "gathered", "activations")}
        self.progress = replace(self.progress, **totals)

    def begin(
        self,
        step: int,
        metrics_url: str,
        tokens: float,
        weights: int = 0,
        trainable: int = 0,
        eval_digest: str = "",
        delay: Delay = NO_DELAY,
        train_size: int = 0,
    ) -> None:
        """Start at `step`, the first one that is not in the ledger.

        Args:
            tokens: Number of training tokens in a step of the first size.
            weights, trainable: Numbers of the model's weights, and of those that are trained.
            eval_digest: Digest of what evaluations measure.
            train_size: Number of training examples, or 0 if it is not told.
        """
        self.train_size = self._growth.train_size = train_size
        self._tokens = tokens
        self.progress = replace(self.progress, metrics_url=metrics_url, weights=weights, trainable=trainable)
        self.rewind(step)
        self._splitter = Splitter(delay.steps)
        self._speed.begin(step, self.folder.last("steps") or {}, self._is_takeover, delay)
        self.warn(*self._trackers.warnings)
        is_comparable = True
        evaluations = list(self.folder.rows("evaluations"))
        self._eval_digest = eval_digest
        for row in evaluations:
            is_comparable = row.get("data", eval_digest) == eval_digest
            if is_comparable:
                self._evaluated(evaluation_of(row), row["step"])
                if self.also_trained is None:
                    self.also_trained = row.get("also_trained")
        if eval_digest and not is_comparable:
            self.warn(
                "the held-out data (task.eval, max_eval_samples) or the function that scores them have changed: "
                "evaluations from here on are not compared with earlier ones"
            )

    def rewind(self, step: int) -> None:
        """Forget what was recorded of `step` and later steps: their commits are gone, and will be computed again."""
        self.folder.forget("steps", step - 1)
        for table in ("evaluations", "digests"):  # those at `step` are of weights that stay
            self.folder.forget(table, step)
        recent: deque[dict[str, Any]] = deque(maxlen=RECENT)
        self._curve = Curve.of(self._read_losses(recent))
        last = recent[-1] if recent else {}
        pace = None if self.ledger is None else pace_before(self.ledger, step)  # the table may lack its last rows
        progress = replace(with_batch_of(self.progress, last), step=step, curve=self._curve.points)
        self.progress = with_pace(progress, pace)
        self._growth.rewind(step, pace, recent)
        self._speed.rewind(last)
        self.machine_time.rewind(last)
        self.events.step = step
        self.exporter.begin(step)
        self.exporter.advanced(self.progress)
        self._trackers.begin(step)

    def say(self, text: str) -> None:
        """Write a line in the log."""
        self._log.info(text)

    def warn(self, *texts: str) -> None:
        """Write warnings in the log, and show them to the user; each text once, however many replicas say it."""
        for original in texts:
            # In one line, as `actors.storage.run_log` reads them.
            text = " ".join(with_submitted_names(original).split())
            if text not in self.progress.warnings:
                self._log.warning(text)
                self.progress = replace(self.progress, warnings=(*self.progress.warnings, text)[-_KEPT_WARNINGS:])

    def note_refusal(self, text: str) -> None:
        """Keep for the status why the latest replica could not join. The text is empty if it has joined."""
        self.progress = replace(self.progress, refusal=text)

    def note_held_out(self, owner: str, digest: str) -> None:
        """Keep the digest of an owner's held-out data, which tells whether two evaluations can be compared."""
        self._held_out_digests[owner] = digest

    def replica_changed(self, name: str, event: str, **details: object) -> None:
        """Record that a replica was "started", has "joined", has "left" as it was asked to, or was "lost"."""
        self.exporter.changed(event)
        self.events.add(event, replica=name, **details)
        if event == "lost":
            last_lost = f"{name} at step {self.progress.step}: {details.get('reason')}"
            self.progress = replace(self.progress, last_lost=last_lost)

    def count_processes(self, processes: int) -> None:
        """Note the number of replica processes from now on."""
        self._speed.set_processes(processes)

    def exchanged(self, sent: int = 0, received: int = 0) -> None:
        """Count bytes between the coordinator and a replica. They show with the next step."""
        self._sent += sent
        self._received += received

    def gathered(self, size: int) -> None:
        """Count bytes of weights that the shards of a replica have received from each other."""
        self.exporter.gathered(size)
        self.progress = replace(self.progress, gathered=self.progress.gathered + size)

    def transferred(self, reports: Sequence[Transfers], config: RunConfig) -> None:
        """Count the activations that a replica's processes have received, and the time that their passes waited."""
        size = sum(report.activation_bytes for report in reports)
        self._transfer_waits.add(reports)
        share = self._transfer_waits.share
        self.progress = replace(self.progress, activations=self.progress.activations + size, transfer_share=share)
        self.exporter.transferred(size, share)
        self.warn(*self._transfer_waits.advice(config))

    def record_completions(self, report: CompletionReport) -> None:
        """Count a replica's completions, keep the best and the worst, and log why some have no reward."""
        if report.answers:
            self.exporter.count_completions(report)
            self.reward_failure = "".join(report.reasons[-1:])
            if math.isfinite(report.best[0]):  # none of an evaluation, or without rewards
                self.progress = replace(self.progress, answers=(report.best, report.worst))
                self._samples = {"best_completion": report.best[1], "worst_completion": report.worst[1]}
        for reason in report.reasons:
            text = f"a completion has no reward and is left out: {reason}"
            # A function may fail in many ways. The log has them all.
            if len(self.progress.warnings) < _MOST_WARNINGS:
                self.warn(text)
            else:
                self.say(text)

    def report(self, record: StepRecord) -> None:
        """Record a committed step, or the evaluation after the last one."""
        if record.evaluation is not None:
            evaluation = self._named(record.evaluation)
            row = {"step": record.step, **evaluation.columns(), "data": self._eval_digest}
            row |= self.classes.report(evaluation.class_counts)
            row |= {"also_trained": self.also_trained} if self.also_trained else {}
            row |= {"probe_rows": self.probe_rows} if self.probe_rows and not record.step else {}
            row |= {"continued": True} if self.is_continued and not record.step else {}
            self.folder.append("evaluations", row | self._sites_evaluated(record))
            self._evaluated(replace(evaluation, class_counts=None), record.step)  # a status has no classes
            self._trackers.evaluation(record.step, evaluation, self.progress.metric)
            self._log.info("step %d: held-out %s", record.step, evaluation.text(self.progress.metric))
            self.warn(*(f"step {record.step}: {text}" for text in evaluation.lost_metrics))
        if record.digest is not None:
            self._digest(record.step, record.digest, record.is_saved)
        if record.update is not None:
            self._committed(record, record.update)
        self.warn(*self._trackers.dropped())

    def finish(self, finish: Finish) -> None:
        """Record how the run ended."""
        self._outcome = finish.reason
        if finish.digest is not None and finish.reason == "stopped":
            self._digest(finish.step, finish.digest)
        self.machine_time.abandon_passes()
        self.progress = replace(self.progress, machine_seconds=self.machine_time.seconds)
        self.events.add("end")
        self._log.info("%s: %s", finish.reason, finish.text)
        self._count_bytes()

    def close(self) -> None:
        """Wait for the trackers to finish."""
        self._trackers.close(self._outcome)
        self.warn(*self._trackers.dropped())
        for handler in self._log.handlers:
            handler.close()

    def _read_losses(self, recent: deque[dict[str, Any]]) -> Iterator[tuple[int, float]]:
        """Yield steps with their losses, and leave the last rows in `recent`. A long table is only sampled."""
        for row in self.folder.sample("steps"):
            recent.append(row)
            yield int(row["step"]), row["loss"]

    def _named(self, evaluation: Evaluation) -> Evaluation:
        """Name the sums of `task.metrics`. Replicas send them by position, so that no guest chooses a name."""
        sums = chain(evaluation.metrics, repeat(MetricSums(failed=1)))
        named = (replace(one, name=name) for name, one in zip(self.metric_names, sums, strict=False))
        return replace(evaluation, metrics=tuple(named))

    def _evaluated(self, evaluation: Evaluation, step: int) -> None:
        if self.progress.first is None:
            self.progress = replace(self.progress, first=evaluation, first_step=step)
        self.progress = replace(self.progress, last=evaluation, last_step=step)
        self.exporter.evaluated(evaluation, self.progress.metric, step)

    def _sites_evaluated(self, record: StepRecord) -> dict[str, Any]:
        """Report each site's evaluation, and return the columns that sites change in the row of the total."""
        by_site = {site: self._named(evaluation) for site, evaluation in record.site_evaluations.items()}
        if not by_site:
            return {}
        self.progress = replace(self.progress, site_evaluations=by_site)
        self.exporter.sites_evaluated(by_site)
        for site, evaluation in by_site.items():
            self._log.info("step %d, site %s: held-out %s", record.step, site, evaluation.text(self.progress.metric))
        return {
            "sites": {site: evaluation.columns() for site, evaluation in by_site.items()},
            # Totals over different sites are not compared, and sites are no random parts that give a standard error.
            "data": " ".join(f"{site}:{self._held_out_digests[site]}" for site in by_site),
            "part_losses": (),
        }

    def _digest(self, step: int, digest: int, is_saved: bool = False) -> None:
        head = {} if self.ledger is None else self.folder.store.head_column(self.ledger, step)
        saved = {"saved": True} if is_saved else {}
        self.folder.append("digests", {"step": step, "digest": f"{digest:016x}", **head, **saved})

    def _count_bytes(self) -> None:
        sent = self.progress.sent + self._sent
        received = self.progress.received + self._received
        self.exporter.exchanged(self._sent, self._received)
        self.progress = replace(self.progress, sent=sent, received=received)
        self._sent = 0
        self._received = 0

    def _committed(self, record: StepRecord, update: StepUpdate) -> None:
        split = self._splitter.split(record)
        self._count_bytes()
        self._warn_of_update(record.step + 1, update)
        row = self._step_row(record, update, split)
        self.progress = self._growth.add(record, row, self.progress)
        lines, warnings = self._growth.remarks(record, self.progress)
        for text in lines:
            self.say(text)
        self.warn(*warnings)
        if self.progress.hides_times:
            self._make_private(record, row)
        else:
            self.progress = self._completions.add(record, row, self.progress)
            self.warn(*self._completions.warnings())
            self.progress = self._speed.add(record, split, row, self.progress)
            self.machine_time.committed(record)
            row |= self.machine_time.columns()
        if self._speed.next_step_seconds is not None:
            self.exporter.expects_step(self._speed.next_step_seconds)
        if self.progress.remaining is not None:
            self.exporter.estimated(self.progress.remaining)
        self.folder.append("steps", row | {name: text[:_SAMPLE_LENGTH] for name, text in self._samples.items()})
        self._samples = {}
        self.exporter.committed(record, split, row, self.progress.trainable, self.progress.metric)
        self._trackers.step(row, record.counters, self.progress.metric)
        self.events.step = record.step + 1
        self._curve.add(record.step, row["loss"])
        self.progress = replace(
            with_figures_of(self.progress, row),
            step=record.step + 1,
            replica_steps=self.progress.replica_steps + record.replicas,
            curve=self._curve.points,
            machine_seconds=self.machine_time.seconds,
        )
        self.exporter.advanced(self.progress)

    def _make_private(self, record: StepRecord, row: dict[str, float]) -> None:
        """Add the largest epsilon so far, and hide the loss and the times. A time tells of a sampled long row."""
        # A site that is away has still spent what it had.
        earlier = self.progress.epsilon or (self.folder.last("steps") or {}).get("epsilon", 0.0)
        hidden = [metric.column for metric in METRICS if metric.column in row and not metric.with_privacy]
        row |= dict.fromkeys((*hidden, "time"), math.nan)
        row["commit_seconds"] = round(record.durable - record.decided, 6)  # all of it: passes hide a part
        row["epsilon"] = max([earlier, *(math.ceil(1000 * spent) / 1000 for spent in record.epsilons)])

    def _warn_of_update(self, step: int, update: StepUpdate) -> None:
        """Warn of what is unusual in a step, whose number counts from 1."""
        if update.step_factor < self._step_factor:
            factor = f"{update.step_factor:g}"
            self.warn(f"step {step}: the loss has risen, so the step size is multiplied by {factor} from here on")
        self._step_factor = update.step_factor
        if update.share_left_out and update.commit.applied:
            share = f"{max(0.01, update.share_left_out):.0%}"
            cause = "the usual causes are dtype float16, and too high a learning_rate"
            if self.progress.metric != LOSS:
                cause = f"unless their completions had no {self.progress.metric.name}, {cause}"
            self.warn(f"step {step} leaves out {share} of its passes: loss or gradient are not finite; {cause}")
        if update.outliers:
            text = f"step {step}: the gradients of {update.outliers} of its passes lie far from the others"
            self.warn(f"{text}; robust aggregation limits their effect")

    def _step_row(self, record: StepRecord, update: StepUpdate, split: Split) -> dict[str, float]:
        slopes = np.asarray(update.slopes)
        finite = slopes[np.isfinite(slopes)]
        directions = update.directions or len(slopes)
        return {
            "step": record.step,
            "loss": update.commit.loss,
            "learning_rate": record.learning_rate,
            "gradient_rms": math.sqrt(np.square(finite).mean()) if len(finite) else math.nan,
            "gradient_noise": update.noise_share,
            "step_factor": update.step_factor,
            "nonfinite": max(len(slopes) - len(finite), round(update.share_left_out * directions)),
            "directions": directions,
            "replicas": record.replicas,
            "seconds": round(split.total, 6),
            "probe_seconds": round(split.probe, 6),
            "commit_seconds": round(split.commit, 6),
            "wait_seconds": round(split.wait, 6),
            "tokens": self._tokens,
            "sent": self.progress.sent,
            "received": self.progress.received,
            **{name: value for name in _OF_REPORTS if (value := getattr(self.progress, name))},
            "time": round(time.time(), 3),
        }
