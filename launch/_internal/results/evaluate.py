"""`zoray eval`: a stored run on its held-out data."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial

import torch
from rich.console import Console
from rich.progress import track

from launch._internal.policy import policy_of
from launch._internal.results.stored import open_for_held_out, open_task, place_of, restore
from launch._internal.terminal.best_step import step_to_load
from launch._internal.terminal.console import plain_console
from zoray._core.evaluation import Evaluation, Metric
from zoray._core.forward.batch import Batch
from zoray._core.forward.loss import RowLosses, evaluate_in_parts
from zoray._core.loading.load import make_batches
from zoray._core.models.source import load_tokenizer
from zoray._core.recipe import make_recipe
from zoray.errors import ConfigError

_IN_JSON = ("loss", "standard_error", "count", "correct", "score")


def evaluate(run: str, step: int | None, as_json: bool, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Print the mean loss over all held-out examples, its standard error, and the accuracy of a classification.

    Raises:
        ConfigError: The run has no held-out data.
    """
    step, metric, result = evaluation(run, step, output_dir, overrides)
    if as_json:
        print(json.dumps({"step": step} | {name: getattr(result, name) for name in _IN_JSON}))
    else:
        plain_console().print(f"step {step}: held-out {result.text(metric)}, on {result.count} examples")


def evaluation(run: str, step: int | None, output_dir: str, overrides: Sequence[str]) -> tuple[int, Metric, Evaluation]:
    """Return the step that `evaluate` takes, the run's metric, and the result."""
    folder, config, ledger = open_for_held_out(run, output_dir, overrides)
    step = step_to_load(folder, config, ledger.next_step, step)
    replica = restore(folder, config, ledger, step)
    unlimited = config.model_copy(update={"max_eval_samples": None})
    task = open_task(unlimited, ledger, load_tokenizer(config.model_keys))
    for warning in task.warnings:
        plain_console(stderr=True).print(f"warning: {warning}")
    if not task.eval_batches:
        where = f"{folder.address}/config.yaml, task.eval"
        advice = f"add {policy_of(config).data_section()}.eval=PATH to the command"
        raise ConfigError("The run has no held-out data.", where=where, advice=advice)
    if not config.gpus_per_replica:
        torch.set_num_threads(config.threads_per_replica)
    replica.objective = task.objective
    batches = make_batches(config, task, replica.model, place_of(replica))
    numbers = track(range(task.eval_batches), "evaluating", console=Console(stderr=True), transient=True)
    estimator = make_recipe(config).estimator
    losses_of: Callable[[Batch], RowLosses] = replica.evaluate
    if estimator.has_own_evaluation:
        losses_of = partial(estimator.for_ledger(ledger.header).evaluate, replica)
    result = Evaluation.total(evaluate_in_parts(batches.of_evaluation(number), losses_of) for number in numbers)
    report = task.objective.report()
    for reason in report.reasons if report else ():
        plain_console(stderr=True).print(f"warning: a completion has no {config.task.metric.name}: {reason}")
    return replica.step, config.task.metric, result
