"""What happened in each step: in the tables of the run's folder, in its log, in the metrics, and as live progress."""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields, replace
from typing import Any

import numpy as np

from actors.reporting.curve import Curve
from actors.reporting.exporter import Exporter
from actors.reporting.status import Progress
from actors.reporting.step_times import Split, StepTimes
from actors.reporting.trackers import Trackers
from actors.storage.lock import Term
from actors.storage.run_log import file_logger
from zoray._core.evaluation import LOSS, CompletionReport, Evaluation, Metric
from zoray._core.ledger.log import Ledger
from zoray._core.methods.probes import StepUpdate
from zoray._core.protocol.messages import Finish, StepRecord
from zoray._core.rollouts.statistics import CompletionSums, step_columns
from zoray._core.runs import RunFolder

_KEPT_WARNINGS = 100
"""The latest ones, which are not repeated. A run of weeks may have thousands."""

_MOST_WARNINGS = 10
"""Once a run has so many warnings, completions without a reward are only logged."""

_SAMPLE_LENGTH = 1000
"""The table of steps keeps so many characters of a completion."""

_PRIVATE_COLUMNS = ("loss", "seconds", "probe_seconds", "wait_seconds", "time")
"""NaN in a private run's table. A step's time tells whether it has sampled a long row."""

_EVALUATION_KEYS = tuple(field.name for field in fields(Evaluation))


class Journal:
    """Writes down what the coordinator reports.

    Args:
        metric: is what the loss stands for.
        functions: names the reward functions.
        private: Whether passes report the epsilon that is spent. Then no loss and no time of a step is recorded.

    Attributes:
        progress: says where the run is.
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
        self._trackers = trackers
        self._curve = Curve()
        self._is_private = private
        self._rewards = _RewardWatch(functions)
        self._samples: dict[str, str] = {}
        self._step_times = StepTimes()
        self._goodput = _Goodput()
        self._is_takeover = False
        self._eval_digest = ""
        self._site_digests: dict[str, str] = {}  # of their held-out data
        self._first_step = 0
        self._tokens = 0.0
        self._step_factor = 0.0
        self._sent = 0
        self._received = 0
        self._log = file_logger(folder, private=private)
        self.ledger: Ledger | None = None
        self._ledger: Ledger | None = None

    def write_during(self, term: Term) -> None:
        """Write no more lines in the log once this term is over."""
        self._log.addFilter(lambda _: term.holds())

    def carry_on_counting(self) -> None:
        """Go on from the bytes that the earlier coordinators of this job have exchanged."""
        self._is_takeover = True
        last = self.folder.last("steps") or {}
        self.progress = replace(self.progress, sent=last.get("sent", 0), received=last.get("received", 0))

    def begin(
        self, step: int, metrics_url: str, tokens: float, weights: int = 0, trainable: int = 0, eval_digest: str = ""
    ) -> None:
        """Start at `step`, the first one that is not in the ledger.

        Args:
            step: is the step of the next commit.
            metrics_url: says where Prometheus finds the run.
            tokens: counts the training tokens of a step.
            weights, trainable: count the model's weights, and those that are trained.
            eval_digest: stands for the held-out data.
        """
        self._eval_digest = eval_digest
        self._tokens = tokens
        self.progress = replace(self.progress, metrics_url=metrics_url, weights=weights, trainable=trainable)
        self.rewind(step)
        self._first_step = step
        self._goodput.begin(self.folder.last("steps") or {}, self._is_takeover)
        if self._is_private:
            self.warn(*self._trackers.privacy_warnings())
        is_comparable = True
        for row in self.folder.rows("evaluations"):
            is_comparable = row.get("data", eval_digest) == eval_digest
            if is_comparable:
                self._evaluated(Evaluation(*(row[key] for key in _EVALUATION_KEYS)))
        if eval_digest and not is_comparable:
            self.warn(
                "the held-out data (task.eval, max_eval_samples) or the function that scores them have changed: "
                "evaluations from here on are not compared with earlier ones"
            )

    def rewind(self, step: int) -> None:
        """Forget what was recorded of `step` and later steps: their commits are gone, and will be computed again."""
        for table in ("steps", "evaluations", "digests"):
            # An evaluation and a digest at `step` are of weights that stay.
            self.folder.forget(table, step - 1 if table == "steps" else step)
        self._curve = Curve.of((int(row["step"]), row["loss"]) for row in self.folder.scan("steps"))
        self.progress = replace(self.progress, step=step, curve=self._curve.points)
        self._goodput.rewind(self.folder.last("steps") or {})
        self.exporter.begin(step)
        self._trackers.begin(step)

    def say(self, text: str) -> None:
        """Write a line in the log."""
        self._log.info(text)

    def warn(self, *texts: str) -> None:
        """Write warnings in the log, and show them to the user; each text once, however many replicas say it."""
        for original in texts:
            text = " ".join(original.split())  # in one line, as `actors.storage.run_log` reads them
            if text not in self.progress.warnings:
                self._log.warning(text)
                self.progress = replace(self.progress, warnings=(*self.progress.warnings, text)[-_KEPT_WARNINGS:])

    def note_refusal(self, text: str) -> None:
        """Keep for the status why the latest replica could not join. The text is empty if it has joined."""
        self.progress = replace(self.progress, refusal=text)

    def note_held_out(self, owner: str, digest: str) -> None:
        """Keep the digest of an owner's held-out data, which tells whether two evaluations can be compared."""
        self._site_digests[owner] = digest

    def count_processes(self, processes: int) -> None:
        """Note how many processes the replicas have from now on."""
        self._goodput.set_processes(processes)

    def exchanged(self, sent: int = 0, received: int = 0) -> None:
        """Count bytes between the coordinator and a replica. They show with the next step."""
        self._sent += sent
        self._received += received

    def record_completions(self, report: CompletionReport) -> None:
        """Count a replica's completions, keep the best and the worst, and log why some have no reward."""
        if report.answers:
            self.exporter.count_completions(report)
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
        evaluation = record.evaluation
        if evaluation is not None:
            row = {"step": record.step, **_columns(evaluation), "data": self._eval_digest}
            self.folder.append("evaluations", row | self._sites_evaluated(record))
            self._evaluated(evaluation)
            self._trackers.evaluation(record.step, evaluation)
            self._log.info("step %d: held-out %s", record.step, evaluation.text(self.progress.metric))
        if record.digest is not None:
            self._digest(record.step, record.digest)
        if record.update is not None:
            self._committed(record)
        self.warn(*self._trackers.dropped())

    def finish(self, finish: Finish) -> None:
        """Record how the run ended."""
        if finish.digest is not None and finish.reason == "stopped":
            self._digest(finish.step, finish.digest)
        self._log.info("%s: %s", finish.reason, finish.text)
        self._count_bytes()

    def close(self) -> None:
        """Wait for the trackers to finish."""
        self._trackers.close()
        self.warn(*self._trackers.dropped())
        for handler in self._log.handlers:
            handler.close()

    def _evaluated(self, evaluation: Evaluation) -> None:
        self.progress = replace(self.progress, first=self.progress.first or evaluation, last=evaluation)
        self.exporter.evaluated(evaluation, self.progress.metric)

    def _sites_evaluated(self, record: StepRecord) -> dict[str, Any]:
        """Report each site's evaluation, and return the columns that sites change in the row of the total."""
        by_site = record.site_evaluations
        if not by_site:
            return {}
        self.progress = replace(self.progress, site_evaluations=by_site)
        self.exporter._sites.evaluated(by_site)
        for site, evaluation in by_site.items():
            self._log.info("step %d, site %s: held-out %s", record.step, site, evaluation.text(self.progress.metric))
        return {
            "sites": {site: _columns(evaluation) for site, evaluation in by_site.items()},
            # Totals over different sites are not compared, and sites are no random parts that give a standard error.
            "data": " ".join(f"{site}:{self._site_digests[site]}" for site in by_site),
            "part_losses": (),
        }

    def _digest(self, step: int, digest: int) -> None:
        row = {"step": step, "digest": f"{digest:016x}"}
        if self.folder.store.is_remote and (ledger := self.ledger or self._ledger) is not None:
            row["head"] = ledger.hash_before(step).hex()  # see `RunFolder.agreed_digests`
        self.folder.append("digests", row)

    def _count_bytes(self) -> None:
        sent = self.progress.sent + self._sent
        received = self.progress.received + self._received
        self.exporter.exchanged(self._sent, self._received)
        self.progress = replace(self.progress, sent=sent, received=received)
        self._sent = 0
        self._received = 0

    def _committed(self, record: StepRecord) -> None:
        assert record.update is not None
        total = record.durable - record.opened
        commit = record.durable - record.decided
        probe = (record.probe_seconds + record.apply_seconds) / max(record.processes, 1)
        split = Split(total, probe, commit, max(0.0, total - probe - commit))
        self._count_bytes()
        self._warn_of_update(record.step, record.update)
        row = self._step_row(record, split)
        if self._is_private:
            row |= self._privacy_columns(record)
        else:
            row |= self._completion_columns(record)
            row |= self._goodput.committed(record.probe_seconds + record.apply_seconds)
            self._note_speed(record, split, row)
        self.folder.append("steps", row | {name: text[:_SAMPLE_LENGTH] for name, text in self._samples.items()})
        self._samples = {}
        self.exporter.committed(record, split, row, self.progress.trainable, self.progress.metric)
        self._trackers.step(row, record.counters)
        self._curve.add(record.step, row["loss"])
        self.progress = replace(
            self.progress,
            step=record.step + 1,
            loss=row["loss"],
            replica_steps=self.progress.replica_steps + record.replicas,
            curve=self._curve.points,
        )

    def _note_speed(self, record: StepRecord, split: Split, row: Mapping[str, float]) -> None:
        self._step_times.add(split, record.processes)
        mean = self._step_times.usual()
        remaining = None
        if record.step > self._first_step:  # the first step is slower than the others
            remaining = (self.progress.max_steps - record.step - 1) * mean.total
            self.exporter.estimated(remaining)
        self.progress = replace(
            self.progress,
            tokens_per_second=row["tokens"] / mean.total if mean.total else 0.0,
            split=mean,
            remaining=remaining,
            goodput=row["goodput"],
        )

    def _privacy_columns(self, record: StepRecord) -> dict[str, float]:
        # A site that is away has still spent what it had.
        earlier = self.progress.epsilon or (self.folder.last("steps") or {}).get("epsilon", 0.0)
        epsilon = max([earlier, *(math.ceil(1000 * spent) / 1000 for spent in record.epsilons)])
        self.progress = replace(self.progress, epsilon=epsilon)
        return {**dict.fromkeys(_PRIVATE_COLUMNS, math.nan), "epsilon": epsilon}

    def _completion_columns(self, record: StepRecord) -> dict[str, float]:
        if not record.statistics:
            return {}
        columns = self._rewards.add(record.step, record.statistics)
        self.progress = replace(self.progress, completions=columns)
        self.exporter._describe_completions(columns)
        self.warn(*self._rewards.warnings())
        return columns

    def _warn_of_update(self, step: int, update: StepUpdate) -> None:
        if update.step_factor < self._step_factor:
            self.warn(
                f"step {step}: the loss has risen, so steps are {update.step_factor:g} times as long from here on"
            )
        self._step_factor = update.step_factor
        if update.share_left_out and update.commit.applied:
            share = f"{update.share_left_out:.0%}"
            cause = "the usual causes are dtype float16, and too high a learning_rate"
            self.warn(f"step {step} leaves out {share} of its passes: loss or gradient are not finite; {cause}")
        if update.outliers:
            self.warn(f"step {step}: {update.outliers} of its passes lie far from the others")

    def _step_row(self, record: StepRecord, split: Split) -> dict[str, float]:
        assert record.update is not None
        slopes = np.asarray(record.update.slopes)
        finite = slopes[np.isfinite(slopes)]
        directions = record.update.directions or len(slopes)
        return {
            "step": record.step,
            "loss": record.update.commit.loss,
            "learning_rate": record.learning_rate,
            "gradient_rms": math.sqrt(np.square(finite).mean()) if len(finite) else math.nan,
            "gradient_noise": record.update.noise_share,
            "step_factor": record.update.step_factor,
            "nonfinite": max(len(slopes) - len(finite), round(record.update.share_left_out * directions)),
            "directions": directions,
            "replicas": record.replicas,
            "seconds": round(split.total, 6),
            "probe_seconds": round(split.probe, 6),
            "commit_seconds": round(split.commit, 6),
            "wait_seconds": round(split.wait, 6),
            "tokens": self._tokens,
            "sent": self.progress.sent,
            "received": self.progress.received,
            "time": round(time.time(), 3),
        }


def _columns(evaluation: Evaluation) -> dict[str, Any]:
    means = {name: getattr(evaluation, name) for name in ("loss", "standard_error", "accuracy", "score")}
    return means | asdict(evaluation)


# Goodput: the share of the replicas' time that went into committed passes.


class _Goodput:
    """Counts both times, in seconds of one process. Each row of `steps.jsonl` has the run's totals so far.

    A replica counts from its launch, so loading a model after a fault is lost time. The clock stands while the run is
    stopped, and until its first replica has the model.
    """

    def __init__(self) -> None:
        self._useful = 0.0
        self._total = 0.0
        self._processes = 0
        self._counted_until: float | None = None

    def begin(self, last_row: Mapping[str, float], takeover: bool) -> None:
        """Start the clock. In a takeover, the replicas have waited since the last row."""
        self.rewind(last_row)
        self._total = last_row.get("replica_seconds", 0.0)
        if takeover and "time" in last_row:
            self._total += self._processes * max(0.0, time.time() - last_row["time"])
        self._counted_until = time.monotonic()

    def rewind(self, last_row: Mapping[str, float]) -> None:
        """Count the passes after this row as lost."""
        self._useful = last_row.get("useful_seconds", 0.0)

    def set_processes(self, processes: int) -> None:
        """Note how many processes the replicas have from now on, whether they start, work or leave."""
        self._count_time()
        self._processes = processes

    def committed(self, seconds: float) -> dict[str, float]:
        """Add the time of a step's passes, and return the columns of its row."""
        self._count_time()
        self._useful += seconds
        return {
            "useful_seconds": round(self._useful, 3),
            "replica_seconds": round(self._total, 3),
            # Passes report their times in 16 bits.
            "goodput": round(min(1.0, self._useful / self._total), 4) if self._total else 0.0,
        }

    def _count_time(self) -> None:
        if self._counted_until is not None:
            now = time.monotonic()
            self._total += self._processes * (now - self._counted_until)
            self._counted_until = now


# Follows the completions of a reward task from step to step, and warns of a run that cannot learn.


_WINDOW = 10
"""A warning rests on so many steps."""

_FIRST_STEPS = 3
"""A run that has had no signal at all is warned after so many steps."""

_COLLAPSED_SHARE = 0.95


class _RewardWatch:
    """Gets the statistics of each committed step. `functions` names the reward functions."""

    def __init__(self, functions: Sequence[str]) -> None:
        self._functions = functions
        self._steps: deque[list[CompletionSums]] = deque(maxlen=_WINDOW)
        self._step = 0

    def add(self, step: int, statistics: Sequence[Sequence[float]]) -> dict[str, float]:
        """Take in the passes of a step, and return the columns of its row."""
        self._step = step
        self._steps.append([CompletionSums.of(numbers) for numbers in statistics])
        return step_columns(self._steps[-1], self._functions)

    def warnings(self) -> list[str]:
        """Return what is wrong with the recent steps. The texts have no numbers that change, so each is said once."""
        passes = [sums for step in self._steps for sums in step]
        is_full = len(self._steps) == _WINDOW
        is_start = len(self._steps) == self._step + 1 >= _FIRST_STEPS
        if not (is_full or is_start):
            return []
        texts = []
        if all(sums.cut == sums.completions > 0 for sums in passes):
            texts.append(
                "all recent completions were cut at task.max_new_tokens. Raise it, unless that is meant; with "
                "mask_truncated_completions, nothing is learned from them"
            )
        is_silent = all(sums.silent_groups == sums.groups > 0 for sums in passes)
        if is_silent and is_start:
            texts.append(
                "the run has no signal: the completions of each prompt all get the same reward. Reward what is partly "
                "right, or raise num_generations, temperature or task.max_new_tokens"
            )
        elif is_full and _commonest_share(passes) >= _COLLAPSED_SHARE:
            texts.append(
                f"the model has collapsed to one answer for all prompts, for {_WINDOW} steps. Unless that answer is "
                "always right, start again with a third of the learning_rate, a larger batch_size, or beta: 0.04"
            )
        elif is_silent:
            texts.append(
                f"no group has had a signal for {_WINDOW} steps. If the reward is at its best, the run can stop; if "
                "not, start again with a higher temperature or a lower learning_rate"
            )
        return texts


def _commonest_share(passes: Sequence[CompletionSums]) -> float:
    repeats: dict[float, float] = defaultdict(float)
    for sums in passes:
        repeats[sums.commonest] += sums.repeats
    return max(repeats.values(), default=0) / max(1, sum(sums.completions for sums in passes))
