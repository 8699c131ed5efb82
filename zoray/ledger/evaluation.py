"""The metric of a task, the results of evaluations, and statistics of generated completions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, field
from itertools import zip_longest
from typing import Any


@dataclass(frozen=True, slots=True)
class Metric:
    """How a task reports the number that training minimizes: as a loss, or negated, as a reward.

    Inside Zoray, that number is always called the loss.

    Attributes:
        name: Name in messages, and in the names of Prometheus gauges.
        sign: 1 if the metric is the loss itself; -1 if it is its negative, so that higher is better.

    Example:
        >>> zoray.Metric("reward", -1).text(loss=-0.75)
        'reward 0.7500'
    """

    name: str
    sign: int

    def value(self, loss: float) -> float:
        return self.sign * loss + 0.0  # never -0.0

    def text(self, loss: float) -> str:
        """Format the metric's name and value, as in `reward 0.7500`."""
        return f"{self.name} {self.value(loss):.4f}"


LOSS = Metric("loss", 1)
REWARD = Metric("reward", -1)


ClassCounts = tuple[tuple[int, int, int], ...]
"""The cells of a confusion matrix that are not 0, sorted: (true class, predicted class, number of examples)."""

NO_CLASS = -1
"""In a multi-label task, the predicted class of a missed label, and the true class of a wrongly predicted one."""


OF_METRIC = "metrics/"
"""Start of the name of a column with the mean of a function of `task.metrics`."""


@dataclass(frozen=True, slots=True)
class MetricSums:
    """What a function of `task.metrics` has returned for some answers.

    Attributes:
        name: Its name in logs and tables. A replica's reply has none.
        total, square_total, count: Sum of its scores, sum of their squares, and their number.
        failed: Number of answers on which it has failed. Then there is no mean: that of the others would flatter.
    """

    name: str = ""
    total: float = 0.0
    square_total: float = 0.0
    count: int = 0
    failed: int = 0

    @staticmethod
    def totals(parts: Iterable[Sequence[MetricSums]]) -> tuple[MetricSums, ...]:
        """Add the sums of each function. A part that lacks a function's counts as its failure."""
        return tuple(
            MetricSums(
                max(one.name for one in sums),
                _sum(one.total for one in sums),
                _sum(one.square_total for one in sums),
                sum(one.count for one in sums),
                sum(one.failed for one in sums),
            )
            for sums in zip_longest(*parts, fillvalue=MetricSums(failed=1))
        )

    @property
    def mean(self) -> float | None:
        """Return the mean score, or None if it is lost."""
        return self.total / self.count if self.count and not self.failed and math.isfinite(self.total) else None

    @property
    def standard_error(self) -> float:
        """Return the standard error of the mean, or NaN for fewer than two answers."""
        return Evaluation(self.total, self.square_total, self.count).standard_error

    @property
    def text(self) -> str:
        """Format the name and the mean, as in `exact 0.6125`."""
        return f"{self.name} {'unknown' if self.mean is None else format(self.mean, '.4f')}"


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Sums over examples, so that the results of several parts can be added.

    Attributes:
        loss_sum, square_sum: Sums of the losses, and of their squares.
        correct: Number of examples whose prediction is right, or None if the task has no accuracy.
        score_sum: Sum of the scores (F1 of generated text, or the user's own function), or None without a score.
        part_losses: Mean loss of each part, in order, so that two evaluations can be compared part by part.
        class_counts: A classification's counts by class. None for other tasks, and if a site keeps them to itself.
        metrics: The sums of each function of `task.metrics`.
    """

    loss_sum: float
    square_sum: float
    count: int
    correct: int | None = None
    score_sum: float | None = None
    part_losses: tuple[float, ...] = ()
    class_counts: ClassCounts | None = None
    metrics: tuple[MetricSums, ...] = ()

    @staticmethod
    def total(parts: Iterable[Evaluation]) -> Evaluation:
        parts = list(parts)
        if any(part.is_lost for part in parts):
            return Evaluation(math.nan, math.nan, 0, metrics=MetricSums.totals(part.metrics for part in parts))
        correct = [part.correct for part in parts if part.correct is not None]
        scores = [part.score_sum for part in parts if part.score_sum is not None]
        return Evaluation(
            _sum(part.loss_sum for part in parts),
            _sum(part.square_sum for part in parts),
            sum(part.count for part in parts),
            sum(correct) if correct else None,
            _sum(scores) if scores else None,
            tuple(part.loss for part in parts),
            _total_counts(parts),
            MetricSums.totals(part.metrics for part in parts),
        )

    @staticmethod
    def of_row(row: Mapping[str, Any]) -> Evaluation:
        """Return the evaluation in a row of `evaluations.jsonl`, without its counts by class."""
        sums = (row["loss_sum"], row["square_sum"], row["count"], row.get("correct"), row.get("score_sum"))
        return Evaluation(*sums, tuple(row["part_losses"]), metrics=metrics_in(row))

    def columns(self) -> dict[str, Any]:
        """Return the columns of a row of `evaluations.jsonl`. What the task does not measure has none."""
        means = ("loss", "standard_error", "accuracy", "score")
        sums = ("loss_sum", "square_sum", "count", "correct", "score_sum", "part_losses")
        row = {name: value for name in (*means, *sums) if (value := getattr(self, name)) is not None}
        if self.metrics:
            row |= self.metric_means | {"metric_sums": {one.name: astuple(one)[1:] for one in self.metrics}}
        return row

    @property
    def metric_means(self) -> dict[str, float | None]:
        """Return the mean of each function of `task.metrics` by its column, such as `metrics/exact`."""
        return {OF_METRIC + one.name: one.mean for one in self.metrics}

    @property
    def is_lost(self) -> bool:
        """Return whether a reward has failed on some of the answers."""
        return not self.count and math.isnan(self.loss_sum)

    @property
    def lost_metrics(self) -> list[str]:
        """Return a sentence for each function of `task.metrics` that has no mean, and for a reward that has none."""
        lost = [one for one in self.metrics if one.mean is None]
        causes = (f"failed on {one.failed} of the answers" if one.failed else "rated no answer" for one in lost)
        texts = [f"the score {one.name} is lost: it has {cause}" for one, cause in zip(lost, causes, strict=True)]
        return texts + ["the held-out reward is lost: it has failed on some of the answers"] * self.is_lost

    def text(self, metric: Metric) -> str:
        """Format the metric with its standard error, the accuracy, the score, and those of `task.metrics`."""
        text = f"{metric.name} unknown" if self.is_lost else metric.text(self.loss)
        if self.count > 1:
            text += f" ± {self.standard_error:.4f}"
        if self.correct:
            text += f", accuracy {self.accuracy:.1%}"
        if self.score:
            text += f", score {self.score:.4f}"
        return ", ".join([text, *(one.text for one in self.metrics)])

    @property
    def loss(self) -> float:
        """Return the mean loss, or NaN without examples."""
        return self.loss_sum / self.count if self.count else math.nan

    @property
    def standard_error(self) -> float:
        """Return the standard error of the mean loss, or NaN for fewer than two examples."""
        if self.count < 2:
            return math.nan
        squared_deviations = max(0.0, self.square_sum - self.count * (self.loss * self.loss))  # ** can raise
        return math.sqrt(squared_deviations / (self.count - 1) / self.count)

    @property
    def accuracy(self) -> float | None:
        """Return the fraction of examples that are right: NaN without examples, and None if the task has none."""
        if self.correct is None:
            return None
        return self.correct / self.count if self.count else math.nan

    @property
    def score(self) -> float | None:
        """Return the mean score: NaN without examples, and None if the task has none."""
        if self.score_sum is None:
            return None
        return self.score_sum / self.count if self.count else math.nan


def metrics_in(row: Mapping[str, Any]) -> tuple[MetricSums, ...]:
    """Return the sums of the functions of `task.metrics` in a row of `evaluations.jsonl`, in the order of that key."""
    return tuple(MetricSums(name, *sums) for name, sums in row.get("metric_sums", {}).items())


def _total_counts(parts: list[Evaluation]) -> ClassCounts | None:
    """Add the counts by class. Return None unless all parts have them, since those of some would mislead."""
    cells = Counter[tuple[int, int]]()
    for part in parts:
        if part.class_counts is None:
            return None
        for true, predicted, count in part.class_counts:
            cells[true, predicted] += count
    return tuple((*cell, count) for cell, count in sorted(cells.items())) if parts else None


def _sum(values: Iterable[float]) -> float:
    """Return the exact sum, or an infinity or NaN where `math.fsum` raises an error."""
    values = list(values)
    try:
        return math.fsum(values)
    except (OverflowError, ValueError):
        return sum(values)


def comparable_rows(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the rows of `evaluations.jsonl` that measure what the last one does.

    Rows without a digest are told apart by their number of examples.
    """
    rows = list(rows)
    if not rows or not rows[-1].get("data"):
        return rows
    last = rows[-1]
    return [row for row in rows if (row["data"] == last["data"] if "data" in row else row["count"] == last["count"])]


@dataclass(slots=True)
class CompletionReport:
    """What the user is told of a reward task's completions since the last report, those of evaluations too.

    Attributes:
        answers: Number of completions.
        tokens: Number of their tokens.
        failed: Number of completions without a reward.
        spread: Standard deviation of the last pass's rewards.
        reasons: Why completions have no reward.
        best, worst: Mean reward of the last pass's best and worst direction, with its first completion.
            With a policy gradient, they are its best and worst completion.
    """

    answers: int = 0
    tokens: int = 0
    failed: int = 0
    spread: float = math.nan
    reasons: list[str] = field(default_factory=list)
    best: tuple[float, str] = (-math.inf, "")
    worst: tuple[float, str] = (math.inf, "")
