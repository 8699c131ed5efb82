"""Whether a run's weights are good to use, by its tables. It needs no torch.

The coordinator asks before it ends a run as done, and the commands ask before they take a step that was not named.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from itertools import islice, pairwise
from statistics import fmean, stdev
from typing import Any, NamedTuple

from zoray.ledger.evaluation import LOSS, Evaluation, Metric, comparable_rows, metrics_in
from zoray.run.folder import RunFolder
from zoray.run.keeping import best_of
from zoray.run.retention import eval_losses

Row = dict[str, Any]

STEPS_WITHOUT_SIGNAL = 20
"""Number of steps after which a job ends, if no step of its run has had a signal."""

_SIGMAS = 3.0
"""A rise is no chance if it is as unlikely as this many standard deviations: about once in a thousand runs."""

_LEAST_SHARE = 0.05
_LEAST_RISE = 0.01
"""A rise matters if it exceeds both that share of the base model's loss, and this amount."""

_LEAST_SAMPLES = 8
"""Number of samples from which a spread of 0 is believed. Fewer rewards may well be equal by chance."""

_FIRST_STEPS = 3
_LAST_STEPS = 10
"""Numbers of training losses that stand for the start and the end of a run without held-out data."""


class Fault(NamedTuple):
    """Why a run's weights are not good to use, and what to do about it."""

    what: str
    advice: str


def fault_of(folder: RunFolder, metric: Metric, end: int, takes_best: bool) -> Fault | None:
    """Return why the result of a run with `end` commits is not good to use, or None if nothing shows that.

    Args:
        takes_best: Whether the result is the best evaluated step. One that beats the base model then saves the run.
    """
    if fault := lack_of_signal(folder):
        return fault
    rows = _evaluations(folder, end)
    if 0 not in rows or len(rows) == 1:
        return _risen_training_loss(folder) if metric == LOSS else _fallen_training_reward(folder, metric)
    base = rows[0]
    last = rows[max(rows)]
    if fault := _ruined_score(rows, takes_best):
        return fault
    if _scores_higher(last, base) or not _is_clearly_worse(_evaluation(last), _evaluation(base)):
        return None
    best = best_of(eval_losses(folder, end))
    if takes_best and (_is_trained(base) or (best and _is_better(rows[best], base))):
        return None
    what = (
        f"the run ends clearly worse than it began: held-out {metric.text(_evaluation(last).loss)} at step "
        f"{last['step']}, and {metric.value(_evaluation(base).loss):.4f} before"
    )
    return Fault(what, "start a new run with a lower learning_rate, or with fewer steps if the training loss fell")


def _ruined_score(rows: dict[int, Row], takes_best: bool) -> Fault | None:
    """Return a fault if the first of `task.metrics` is clearly below step 0's, at each step that may be the result."""
    firsts = {step: sums for step, row in rows.items() for sums in metrics_in(row)[:1] if sums.mean is not None}
    last = max(rows)
    if not {0, last} <= firsts.keys() or (takes_best and _is_trained(rows[0])):
        return None
    as_losses = {step: Evaluation(-sums.total, sums.square_total, sums.count) for step, sums in firsts.items()}
    if not all(
        _is_clearly_worse(as_losses[step], as_losses[0]) for step in (firsts.keys() - {0} if takes_best else [last])
    ):
        return None
    what = f"the run ends clearly worse than it began: {firsts[last].text} at step {last}, and {firsts[0].text} before"
    return Fault(what, "check that the training data show what this score asks for, or lower the learning_rate")


def start_is_best(folder: RunFolder, end: int, best: int) -> bool:
    """Return whether step 0 is a trained model, which the best of the run's own steps does not beat."""
    rows = _evaluations(folder, end)
    return best in rows and _is_trained(rows.get(0, {})) and not _is_better(rows[best], rows[0])


def lack_of_signal(folder: RunFolder) -> Fault | None:
    """Return a fault if no step has had a gradient. Skipped steps and those of a private run tell nothing of that."""
    silent = 0
    for number, row in enumerate(folder.scan("steps")):
        if row["step"] > number:  # the table has lost rows
            return None
        if math.isfinite(row["loss"]):
            if row.get("no_signal_share") != 1 and row.get("gradient_rms") != 0:
                return None
            silent += 1
            has_groups = "cut_share" in row  # evolution strategies have no such column
    if not silent:
        return None
    what = "no step had a signal"
    if not has_groups:
        advice = "start a new run with a larger epsilon, or with a reward or objective for what is partly right"
        return Fault(f"{what}: every gradient was 0", advice)
    advice = (
        "reward what is partly right, or raise num_generations, temperature or task.max_new_tokens. If rewards are "
        f"only rare, `zoray resume` tries up to {STEPS_WITHOUT_SIGNAL} more steps"
    )
    return Fault(f"{what}: the completions of each prompt all got the same reward", advice)


def _evaluations(folder: RunFolder, end: int) -> dict[int, Row]:
    """Return by step the evaluations on the same data as the last one."""
    rows = [row for row in comparable_rows(folder.rows("evaluations")) if row["step"] <= end and row.get("count")]
    same = (row for row in rows if "loss_sum" in row and (row.get("data") or row["count"] == rows[-1]["count"]))
    return {int(row["step"]): row for row in same}


def _evaluation(row: Row) -> Evaluation:
    parts = tuple(row.get("part_losses", ()))
    return Evaluation(row["loss_sum"], row.get("square_sum", math.nan), row["count"], part_losses=parts)


def _is_trained(base: Row) -> bool:
    """Return whether an evaluation of step 0 is of a fitted linear probe, or of a model that the run continues."""
    return bool(base.get("probe_rows") or base.get("continued"))


def _is_better(row: Row, base: Row) -> bool:
    if metrics_in(row) and _scores_higher(base, row):  # the first of `task.metrics` outranks the loss
        return False
    return _evaluation(row).loss < _evaluation(base).loss or _scores_higher(row, base)


def _scores_higher(row: Row, base: Row) -> bool:
    """Compare the predictions. They may improve while the loss rises: with class weights, or with overconfidence."""
    for after, before in zip(metrics_in(row)[:1], metrics_in(base), strict=False):
        if after.mean is not None and before.mean is not None:
            return math.isfinite(row["loss_sum"]) and after.mean > before.mean
    name = next((name for name in ("macro_f1", "score", "accuracy") if row.get(name) or base.get(name)), "")
    return math.isfinite(row["loss_sum"]) and bool((row.get(name) or 0) > (base.get(name) or 0))


def _is_clearly_worse(last: Evaluation, base: Evaluation) -> bool:
    """Return whether the loss has risen by an amount that matters, and that the choice of rows does not explain."""
    if not math.isfinite(last.loss):
        return math.isfinite(base.loss)
    if not _matters(last.loss, base.loss):
        return False
    error = math.hypot(last.standard_error, base.standard_error)
    if _is_no_chance(last.loss - base.loss, error, min(last.count, base.count)):
        return True
    # In the differences on equal batches, what makes a row hard drops out. So they show smaller changes.
    if len(last.part_losses) != len(base.part_losses):
        return False
    rises = [after - before for after, before in zip(last.part_losses, base.part_losses, strict=True)]
    if len(rises) < _LEAST_SAMPLES or not all(map(math.isfinite, rises)):
        return False
    return _is_no_chance(fmean(rises), stdev(rises) / math.sqrt(len(rises)), len(rises))


def _risen_training_loss(folder: RunFolder) -> Fault | None:
    """Compare the last steps with the first. Only that one has the base model's loss, with the noise of one batch."""
    first = next(folder.scan("steps"), None)
    finite = (row for row in folder.scan("steps", 1 << 16) if row["step"] and math.isfinite(row["loss"]))
    rows = deque(finite, _LAST_STEPS)
    if first is None or first["step"] or len(rows) < _LAST_STEPS:
        return None
    losses = [row["loss"] for row in rows]
    error = stdev(losses) * math.sqrt(_growth(first, rows) + 1 / len(rows))
    mean = fmean(losses)
    if not (_matters(mean, first["loss"]) and _is_no_chance(mean - first["loss"], error, len(rows))):
        return None
    what = (
        f"the run ends clearly worse than it began: training loss {mean:.4f} in the last {len(rows)} steps, and "
        f"{first['loss']:.4f} in the first"
    )
    return Fault(what, "start a new run with a lower learning_rate")


def _fallen_training_reward(folder: RunFolder, metric: Metric) -> Fault | None:
    """Compare the last steps with the first three. A reward that has collapsed has no noise left, so theirs counts."""
    first = list(islice(folder.scan("steps"), _LAST_STEPS))
    if len(first) < _LAST_STEPS or first[0]["step"]:
        return None
    early = [row["loss"] for row in first if math.isfinite(row["loss"])]
    later = (row["loss"] for row in folder.scan("steps", 1 << 16) if row["step"] >= _FIRST_STEPS)
    late = deque(filter(math.isfinite, later), _LAST_STEPS)
    if len(early) < _LAST_STEPS or len(late) < _LAST_STEPS:
        return None
    noise = max(stdev(late), math.sqrt(fmean((after - before) ** 2 for before, after in pairwise(early)) / 2))
    base = fmean(early[:_FIRST_STEPS])
    mean = fmean(late)
    error = noise * math.sqrt(1 / _FIRST_STEPS + 1 / _LAST_STEPS)
    if not (_matters(mean, base) and _is_no_chance(mean - base, error, _LAST_STEPS)):
        return None
    what = (
        f"the run ends clearly worse than it began: training {metric.text(mean)} in the last {_LAST_STEPS} steps, and "
        f"{metric.value(base):.4f} in the first {_FIRST_STEPS}"
    )
    return Fault(what, "start a new run with a lower learning_rate")


def _growth(first: Row, rows: Sequence[Row]) -> float:
    """Return the variance of the first step's loss, over that of the later ones, whose batch may be larger."""
    return max(1.0, *(float(row.get("batch_size", 1) / first.get("batch_size", 1)) for row in rows))


def _matters(loss: float, base: float) -> bool:
    return loss - base > max(_LEAST_SHARE * abs(base), _LEAST_RISE)


def _is_no_chance(rise: float, error: float, samples: int) -> bool:
    """Apply Student's t-test, in which few samples need a larger rise: 9.9 errors with 4, and 3.9 with 12."""
    if not (rise > 0 and samples > 1):
        return False
    if error == 0:
        return samples >= _LEAST_SAMPLES
    freedom = samples - 1
    t = rise / error
    return (freedom - 0.5) * math.log1p(t * t / freedom) > _SIGMAS**2  # Wallace's lower bound of the normal deviate
