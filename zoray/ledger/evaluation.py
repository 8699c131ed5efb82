"""The metric of a task, the results of evaluations, and statistics of generated completions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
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


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Sums over examples, so that the results of several parts can be added.

    Attributes:
        loss_sum, square_sum: Sums of the losses, and of their squares.
        correct: Number of examples whose prediction is right.
        score_sum: Sum of the scores (F1 of generated text, or the user's own function), or 0 without a score.
        part_losses: Mean loss of each part, in order, so that two evaluations can be compared part by part.
        class_counts: A classification's counts by class. None for other tasks, and if a site keeps them to itself.
    """

    loss_sum: float
    square_sum: float
    count: int
    correct: int
    score_sum: float = 0.0
    part_losses: tuple[float, ...] = ()
    class_counts: ClassCounts | None = None

    @staticmethod
    def total(parts: Iterable[Evaluation]) -> Evaluation:
        parts = list(parts)
        return Evaluation(
            _sum(part.loss_sum for part in parts),
            _sum(part.square_sum for part in parts),
            sum(part.count for part in parts),
            sum(part.correct for part in parts),
            _sum(part.score_sum for part in parts),
            tuple(part.loss for part in parts),
            _total_counts(parts),
        )

    def text(self, metric: Metric) -> str:
        """Format the metric with its standard error, the accuracy and the score."""
        text = metric.text(self.loss)
        if self.count > 1:
            text += f" ± {self.standard_error:.4f}"
        if self.correct:
            text += f", accuracy {self.accuracy:.1%}"
        if self.score:
            text += f", score {self.score:.4f}"
        return text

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
    def accuracy(self) -> float:
        """Return the fraction of examples that are right, or NaN without examples."""
        return self.correct / self.count if self.count else math.nan

    @property
    def score(self) -> float:
        """Return the mean score, or NaN without examples."""
        return self.score_sum / self.count if self.count else math.nan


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
