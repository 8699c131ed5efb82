"""A stored run on its held-out data: its scores for `zoray eval`, and its outputs for `zoray answers`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from rich.console import Console
from rich.progress import track

from actors._internal.worker.redaction import redacted_unless_terminal
from launch._internal.policy import policy_of
from launch._internal.results.choices import show_choices
from launch._internal.results.completions import show_completions
from launch._internal.results.predictor import forms_of
from launch._internal.results.stored import base_replica, open_for_held_out, open_task, place_of, restore
from launch._internal.terminal.class_lines import class_details, class_summary
from launch._internal.terminal.console import plain_console
from launch._internal.terminal.outcome import step_to_evaluate
from zoray._core.config.file_forms import with_held_out_forms
from zoray._core.data.tasks.reward import rows_of
from zoray._core.evaluation import Evaluation, Metric
from zoray._core.forward.batch import Batch
from zoray._core.forward.loss import RowLosses, evaluate_in_parts
from zoray._core.ledger.log import Ledger
from zoray._core.loading.load import make_batches
from zoray._core.models.source import load_tokenizer
from zoray._core.recipe import make_recipe
from zoray._core.rollouts.episodes import Episode
from zoray._core.rollouts.rewards import Rewarded
from zoray._core.run.class_report import ClassReporter
from zoray._core.run.folder import RunFolder
from zoray._core.run.snapshot import replay
from zoray._core.schema import RunConfig
from zoray._core.schema.tasks.reward import RewardTask
from zoray.errors import ConfigError

_IN_JSON = ("loss", "standard_error", "count", "correct", "score")


def evaluate(run: str, step: int | None, as_json: bool, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Print the mean loss over all held-out examples, its standard error, and a classification's scores by class.

    Raises:
        ConfigError: The run has no held-out data.
    """
    step, metric, result, by_class = evaluation_by_class(run, step, output_dir, overrides)
    if as_json:
        print(json.dumps({"step": step} | {name: getattr(result, name) for name in _IN_JSON} | by_class))
    else:
        plain_console().print(f"step {step}: held-out {result.text(metric)}, on {result.count} examples")
        report = {"step": step} | by_class
        for line in class_summary(report) + class_details(report):
            plain_console().print(line, emoji=False)


def evaluation(run: str, step: int | None, output_dir: str, overrides: Sequence[str]) -> tuple[int, Metric, Evaluation]:
    """Return the step that `evaluate` takes, the run's metric, and the result."""
    return evaluation_by_class(run, step, output_dir, overrides)[:3]


def evaluation_by_class(
    run: str, step: int | None, output_dir: str, overrides: Sequence[str]
) -> tuple[int, Metric, Evaluation, dict[str, Any]]:
    """Return what `evaluation` does, and the fields of `ClassReporter.report`."""
    folder, config, ledger = open_for_held_out(run, output_dir, overrides)
    step = step_to_evaluate(folder, config, ledger.next_step, step, ledger.floor)
    replica = restore(folder, config, ledger, step)
    unlimited = config.model_copy(update={"max_eval_samples": None})
    task = open_task(unlimited, ledger, load_tokenizer(config.model_keys), folder.address)
    task.count_also_trained()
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
    if estimator.has_own_evaluation or "prefix_tree" in ledger.header:
        losses_of = partial(estimator.for_ledger(ledger.header).evaluate, replica)
    result = Evaluation.total(evaluate_in_parts(batches.of_evaluation(number), losses_of) for number in numbers)
    report = task.objective.report()
    for reason in report.reasons if report else ():
        plain_console(stderr=True).print(f"warning: a completion has no {config.task.metric.name}: {reason}")
    return replica.step, config.task.metric, result, ClassReporter.of(config, ledger.header).report(result.class_counts)


def show_answers(run: str, count: int, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Print up to `count` held-out rows with what the model says of them, the wrong ones first.

    Raises:
        ConfigError: The run has a task of its own without rewards, or lacks the held-out data that it needs.
    """
    folder, config, ledger = open_for_held_out(run, output_dir, overrides)
    step = step_to_evaluate(folder, config, ledger.next_step, None, ledger.floor)
    task = config.task
    if isinstance(task, RewardTask) and task.held_out is not None:
        _show_rewards(folder, config, ledger, step, count)
        return
    config = with_held_out_forms(config)
    generates = forms_of(folder, config, ledger)[0].code.generates
    if task.held_out is None and (config.hides_data or not generates or getattr(task, "has_turns", False)):
        advice = f"add {policy_of(config).data_section()}.eval=PATH to the command"
        raise ConfigError("The run has no held-out data.", where=folder.store.locate("config.yaml"), advice=advice)
    with redacted_unless_terminal(config):
        (show_completions if generates else show_choices)(folder, config, ledger, step, count)


def _show_rewards(folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None, count: int) -> None:
    """Print completions or episodes as an evaluation has them, with their rewards before and after training."""
    replica = base_replica(folder, config, ledger)
    task = open_task(config, ledger, load_tokenizer(config.model_keys), folder.address)
    for warning in task.warnings:
        plain_console(stderr=True).print(f"warning: {warning}")
    replica.objective = task.objective
    # Batches are sorted by length, so the one in the middle has typical prompts.
    number = task.eval_batches // 2
    batch = task.eval_batch(number)
    inputs = make_batches(config, task, replica.model, place_of(replica)).of_evaluation(number)

    def scored() -> tuple[RowLosses, list[str]]:
        losses = replica.evaluate(inputs)
        assert isinstance(task.objective, Rewarded)
        return losses, list(map(_shown, task.objective.completions, task.objective.scoring.latest))

    before, old_completions = scored()
    replay(replica, ledger, folder.snapshots_of(config), folder.agreed_digests(ledger), step)
    after, new_completions = scored()
    console = plain_console()
    prompts = rows_of(batch)
    gains = (before.sums - after.sums).tolist()
    better = sum(gain > 0 for gain in gains)
    worse = sum(gain < 0 for gain in gains)
    console.print(f"Of {len(gains)} held-out prompts, {better} got better and {worse} worse. The lowest rewards first:")
    # A completion without a reward comes last.
    for row in sorted(range(len(gains)), key=lambda row: (not after.counts[row], -after.sums[row]))[: max(0, count)]:
        console.print(prompts[row][0])
        console.print(f"    before, reward {_reward(before, row)}:{old_completions[row]}")
        console.print(f"    after,  reward {_reward(after, row)}:{new_completions[row]}")


def _shown(text: str, episode: Episode) -> str:
    """Return what follows a completion's reward: its text, or a line for each message of an episode."""
    if not (episode.messages or episode.failure):
        return f" {episode.answer!r}, after the thought {episode.thought!r}" if episode.thought else f" {text!r}"
    lines = [f"added to the prompt: {episode.observation!r}"] if episode.observation else []
    for message in episode.transcript:
        calls = [call["function"] for call in message.get("tool_calls", ())]
        if thought := message.get("reasoning_content"):
            lines.append(f"assistant thinks: {thought!r}")
        if message["content"] or not calls:
            lines.append(f"{message['role']}: {message['content']!r}")
        lines += [f"assistant calls {call['name']!r} with {call['arguments']!r}" for call in calls]
    if episode.failure:
        lines.append(f"lost: {episode.failure!r}")
    return "".join(f"\n        {line}" for line in lines)


def _reward(losses: RowLosses, row: int) -> str:
    return f"{-float(losses.sums[row]):z.2f}" if losses.counts[row] else "unknown"
