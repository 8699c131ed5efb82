"""What a run has learned: its scores before and after in words, and the evaluated step at which it did best."""

from __future__ import annotations

import math
import os
import shlex
from collections import deque
from collections.abc import Iterator
from itertools import islice
from statistics import fmean, stdev
from typing import Any, NamedTuple

from actors.metrics.class_tables import class_warnings
from actors.metrics.status import evaluation_of
from launch.stored.code import stored_keys
from launch.terminal.class_lines import class_summary
from launch.terminal.console import plain_console
from zoray.data.held_out import overlap_sentence
from zoray.errors import NumericsError, shorten
from zoray.ledger.evaluation import LOSS, Evaluation, Metric, MetricSums, comparable_rows
from zoray.ledger.floor import Floor
from zoray.ledger.store.base import CONFIG
from zoray.plurals import counted, in_steps
from zoray.run.folder import RunFolder, table_name
from zoray.run.retention import best_of, best_step, eval_losses, left_out_steps
from zoray.run.verdict import fault_of, start_is_best
from zoray.run_file.uploads import JOB_CONFIG
from zoray.schema import RunConfig


def outcome(folder: RunFolder, step: int, metric: Metric = LOSS) -> list[str]:
    """Say what training has achieved up to a step: the held-out scores after and before."""
    rows = list(folder.rows("evaluations"))
    evaluations = {int(row["step"]): evaluation_of(row) for row in comparable_rows(rows)}
    if not evaluations:
        return _training_loss(folder, metric)
    first = evaluations[min(evaluations)]
    last = evaluations[max(evaluations)]
    when = f"after {in_steps(max(evaluations))}" if max(evaluations) else "before the first step"
    probe_rows = comparable_rows(rows)[0].get("probe_rows")
    if first is last:
        lines = [f"held-out {last.text(metric)} {when}, on {counted(last.count, 'example')}"]
    else:
        earlier = f"after {min(evaluations)}" if min(evaluations) else "before"
        before = f"{metric.value(first.loss):.4f} {earlier}"
        lines = [f"held-out {metric.text(last.loss)} {when}, {before}: {_change(first, last, metric)}"]
        for name, form in (("accuracy", ".1%"), ("score", ".4f")):
            new_score = getattr(last, name) or 0.0
            old_score = getattr(first, name) or 0.0
            if new_score or old_score:
                text = f"held-out {name} {new_score:{form}} {when}, {old_score:{form}} {earlier}"
                lines.insert(0, f"{text}, on {counted(last.count, 'example')}")
        lines[:0] = [_of_metric(*pair, when, earlier) for pair in zip(first.metrics, last.metrics, strict=False)]
    if probe_rows:
        lines.append(_beside_probe(probe_rows, first, last))
    if count := rows[-1].get("also_trained"):
        lines.append(overlap_sentence(count, max(count, last.count)))
    lines += class_summary(rows[-1], comparable_rows(rows)[0])
    for site, row in rows[-1].get("sites", {}).items():
        lines.append(f"  at site {site}: {evaluation_of(row).text(metric)}, on {counted(row['count'], 'example')}")
    best = better_than_last(folder, step)
    if best is not None:
        scores = [*(sums.text for sums in evaluations[best].metrics[:1]), metric.text(evaluations[best].loss)]
        lines.append(f"the best evaluated step is {best}, with held-out {' and '.join(scores)}")
    elif last.metrics and last.metrics[0].mean is None:
        lines.append(f"without its score {last.metrics[0].name}, the last step is taken for the best one")
    elif len(evaluations) > 2 and (last.metrics or last.loss <= first.loss):
        lines.append(f"the best evaluated step is the last one, {max(evaluations)}")
    lines += _setback(folder, metric, comparable_rows(rows)[0], rows[-1])
    if class_warnings(rows[-1]):
        lines += _train_longer(folder)
    if others := {row["step"] for row in rows if row["step"] not in evaluations} | set(left_out_steps(folder, step)):
        lines.append(_left_out(folder, sorted(others)))
    if max(evaluations) < step:
        lines.append(f"not evaluated after {in_steps(step)}: `zoray eval {folder.reference}` does it")
    return lines


def _of_metric(first: MetricSums, last: MetricSums, when: str, earlier: str) -> str:
    """Say what a function of `task.metrics` has given the answers after training, and before."""
    before = "unknown" if first.mean is None else f"{first.mean:.4f}"
    if last.mean is None:
        return f"held-out {last.text} {when}, {before} {earlier}: the run's log says why"
    error = f" ± {last.standard_error:.4f}" if last.count > 1 else ""
    return f"held-out {last.text}{error} {when}, {before} {earlier}, on {last.count} answers"


def _beside_probe(rows: int, first: Evaluation, last: Evaluation) -> str:
    """Say what the linear probe of a new head had, which no step has learned, and what the steps have added."""
    text = f"step 0 is a linear probe on {rows:,} training rows: it had accuracy {first.accuracy or 0.0:.1%}"
    if first is last:
        return text
    points = 100 * ((last.accuracy or 0.0) - (first.accuracy or 0.0))
    return f"{text}, and training added {points:+.1f} points, and {last.loss - first.loss:+.4f} to the loss"


def _train_longer(folder: RunFolder) -> list[str]:
    """Return the command for twice the steps of a run that is complete. A falling learning rate needs a new run."""
    keys = stored_keys(folder)
    steps = keys.get("max_steps")
    if keys.get("privacy") or folder.read_state().get("state") != "done" or not isinstance(steps, int):
        return []
    if keys.get("lr_scheduler_type") == "constant":
        return [f"to train longer: `zoray resume {shlex.quote(folder.reference)} max_steps={2 * steps}`"]
    longer = f"max_steps={2 * steps} run_name={folder.name}-longer"
    if folder.store.is_remote or JOB_CONFIG in os.environ:  # the reader's machine lacks the run's folder
        return [f"to train longer, start the run file anew with {longer}"]
    command = f"zoray train {shlex.quote(folder.store.locate(CONFIG))} {longer}"
    return [f"to train longer, start anew, because the learning rate has fallen to 0: `{command}`"]


def _left_out(folder: RunFolder, steps: list[int]) -> str:
    """Name the steps whose evaluations are not compared with the last one."""
    has_sites = "sites" in (folder.last("evaluations") or {})
    cause = "sites that took part, or their data," if has_sites else "held-out data or their scoring"
    named = f"{'step' if len(steps) == 1 else 'steps'} {shorten([str(step) for step in steps])}"
    again = f"`zoray eval {folder.reference} --step {steps[0]}` evaluates that step anew"
    return f"earlier evaluations are left out, because the {cause} changed ({named}): {again}"


def _weights_classes(row: dict[str, Any]) -> bool:
    """Return whether an evaluation is of a run with class weights. Its unweighted loss may then rise as intended."""
    return row.get("class_weight") == "set"


def _setback(folder: RunFolder, metric: Metric, first_row: dict[str, Any], last_row: dict[str, Any]) -> list[str]:
    """Say so if the last evaluation is worse than the first, with what to try."""
    first = evaluation_of(first_row)
    last = evaluation_of(last_row)
    began = f"it was after {in_steps(first_row['step'])}" if first_row["step"] else "it began"
    before, after = (next((sums.mean for sums in one.metrics), None) for one in (first, last))
    if before is not None and after is not None and before != after and math.isfinite(last.loss):
        is_worse = after < before
        may_be_chance = before - after < 2 * math.hypot(first.metrics[0].standard_error, last.metrics[0].standard_error)
        verdict = f"{last.metrics[0].name}, the run ends {'no better' if may_be_chance else 'worse'}"
    elif _weights_classes(first_row) and _weights_classes(last_row):
        is_worse = last_row["macro_f1"] < first_row["macro_f1"]
        verdict = "macro F1, the run ends worse"
    else:
        is_worse = math.isfinite(first.loss) and not last.loss <= first.loss  # also if it is NaN
        verdict = f"{metric.name}, the run ends {'no better' if _may_be_chance(first, last) else 'worse'}"
    remedy = _remedy(folder, metric) if is_worse else ""
    return [f"by its held-out {verdict} than {began}. {remedy}"] if is_worse else []


def _change(first: Evaluation, last: Evaluation, metric: Metric) -> str:
    """Say by how much the metric has changed, with the standard error of differences on equal batches."""
    fall = first.loss - last.loss
    way = "lower" if (fall >= 0) == (metric.sign > 0) else "higher"
    error = _error_of_change(first, last)
    if error is None:
        return f"{abs(fall):.4f} {way}"
    chance = ", which may be chance" if _may_be_chance(first, last) else ""
    return f"{abs(fall):.4f} ± {error:.4f} {way}{chance}"


def _error_of_change(first: Evaluation, last: Evaluation) -> float | None:
    # Resumed with other held-out data, it has other batches; and a batch whose scores all failed has no loss.
    same = len(first.part_losses) == len(last.part_losses)
    falls = [before - after for before, after in zip(first.part_losses, last.part_losses, strict=False)]
    falls = [fall for fall in falls if same and math.isfinite(fall)]
    return stdev(falls) / math.sqrt(len(falls)) if len(falls) > 1 else None


def _may_be_chance(first: Evaluation, last: Evaluation) -> bool:
    return abs(first.loss - last.loss) < 2 * (_error_of_change(first, last) or 0.0)


def _remedy(folder: RunFolder, metric: Metric) -> str:
    """Say what to try after a run that has not improved, by what its training loss did."""
    trend = _training_trend(folder)
    if trend is not None and trend.last < trend.first - 2 * trend.error:
        return (
            f"The training {metric.name} improved, so it overfits, or the held-out data are of another kind: try fewer "
            "steps or more data"
        )
    peak = max((row.get("learning_rate", 0.0) for row in folder.sample("steps")), default=0.0)
    advice = "Try a new run with a lower learning_rate" + (f" (its peak was {peak:.3g})" if peak else "")
    if trend is not None and trend.last > trend.first + 2 * trend.error:
        return advice
    return f"{advice}, or with a larger batch and more steps"


def _finite_losses(folder: RunFolder, tail: int | None = None) -> Iterator[float]:
    return (row["loss"] for row in folder.scan("steps", tail) if math.isfinite(row["loss"]))


class _Trend(NamedTuple):
    """The mean training losses of the first and of the last 10 steps, and the standard error of their difference."""

    first: float
    last: float
    error: float


def _training_trend(folder: RunFolder) -> _Trend | None:
    losses = list(islice(_finite_losses(folder), 20))
    if len(losses) < 20:
        return None
    first = losses[:10]
    last = deque(_finite_losses(folder, tail=1 << 16), 10)
    if len(last) < 10:
        last = deque(_finite_losses(folder), 10)
    return _Trend(fmean(first), fmean(last), math.hypot(stdev(first), stdev(last)) / math.sqrt(10))


def _training_loss(folder: RunFolder, metric: Metric) -> list[str]:
    trend = _training_trend(folder)
    if trend is None:
        last = deque(_finite_losses(folder), 1)
        return [f"training {metric.text(loss)} in the last step; no held-out data" for loss in last]
    early = metric.value(trend.first)
    lines = [f"training {metric.text(trend.last)} in the last 10 steps, {early:.4f} in the first 10; no held-out data"]
    if trend.last > trend.first + 2 * trend.error:
        lines.append(f"by its training {metric.name}, the run ends worse than it began. {_remedy(folder, metric)}")
    return lines


def best_of_run(folder: RunFolder, end: int) -> int | None:
    """Return the best evaluated step up to `end` by the table alone, or None if no trained step was evaluated."""
    best = best_of(eval_losses(folder, end))
    return 0 if best and start_is_best(folder, end, best) else best


def better_than_last(folder: RunFolder, end: int) -> int | None:
    """Return the best evaluated step up to `end`, unless that is the last evaluated one."""
    best = best_of_run(folder, end)
    return None if best is None or best == max(eval_losses(folder, end)) else best


def step_to_load(
    folder: RunFolder, config: RunConfig, end: int, asked: int | None = None, floor: Floor | None = None
) -> int | None:
    """Return `step_to_evaluate`, for a command that puts the weights to use.

    Raises:
        NumericsError: No step is asked for, and the run has diverged, has had no signal, or is worse than it began.
    """
    if asked is None and (why := failure_of(folder, config.task.metric, end, config.load_best_model_at_end)):
        best = best_of_run(folder, end)
        advice = "to take its weights all the same, name a step with `zoray export --step` or `zoray predict --step`"
        advice += f"; the best evaluated one is {best}" if best is not None else f"; the last one is {end}"
        raise NumericsError(f"The run is not good to use: {why}.", where=folder.reference, advice=advice)
    return step_to_evaluate(folder, config, end, asked, floor)


def failure_of(folder: RunFolder, metric: Metric, end: int, takes_best: bool) -> str:
    """Return why a run's weights are not good to use, or nothing. The run need not have ended."""
    state = folder.read_state()
    if state.get("state") == "numerics":
        return str(state.get("text") or "it has diverged").rstrip(".")
    fault = fault_of(folder, metric, end, takes_best)
    return fault.what if fault else ""


def step_to_evaluate(
    folder: RunFolder, config: RunConfig, end: int, asked: int | None = None, floor: Floor | None = None
) -> int | None:
    """Return the step that a command takes: the one asked for, or else the best. None is the last one."""
    if asked is not None or not config.load_best_model_at_end:
        return asked
    say = plain_console(stderr=True).print
    best, fault = best_step(folder, end, floor)
    # Only a run that is done is sure to have evaluated a trained step.
    if fault and (config.eval_steps or (folder.read_state().get("state") == "done" and folder.config().task.held_out)):
        taken = f"the last step, {end}," if best is None else "the best step that is known"
        say(f"warning: {table_name('evaluations')} {fault}: {taken} is taken")
    if others := left_out_steps(folder, end):
        say(f"warning: {_left_out(folder, others)}")
    if best and start_is_best(folder, end, best):
        is_probe = any(row.get("probe_rows") for row in folder.rows("evaluations"))
        start = "the linear probe" if is_probe else "the model that the run began from"
        say(f"step 0 of {end}, {start}, has the best evaluation")
        return 0
    if best not in (None, end):
        say(f"step {best} of {end} has the best evaluation")
    return best
