"""A stored run on its held-out data: its scores for `zoray eval`, and its outputs for `zoray answers`."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from rich.console import Console
from rich.progress import track

from actors._internal.worker.redaction import redacted_unless_terminal
from launch._internal.policy import policy_of
from launch._internal.results.completions import show_completions, writes_text
from launch._internal.results.stored import base_replica, open_for_held_out, open_task, place_of, restore
from launch._internal.terminal.class_lines import class_details, class_summary
from launch._internal.terminal.console import plain_console
from launch._internal.terminal.outcome import step_to_load
from zoray._core.data.encoders import is_built_in
from zoray._core.data.tasks.reward import rows_of
from zoray._core.evaluation import Evaluation, Metric
from zoray._core.forward.batch import MASKED, Batch
from zoray._core.forward.loss import RowLosses, evaluate_in_parts
from zoray._core.forward.objective import Candidates
from zoray._core.loading.load import make_batches
from zoray._core.models.seq2seq import is_seq2seq
from zoray._core.models.source import load_tokenizer
from zoray._core.recipe import make_recipe
from zoray._core.rollouts.episodes import Episode
from zoray._core.rollouts.rewards import Rewarded
from zoray._core.run.class_report import ClassReporter
from zoray._core.run.snapshot import replay
from zoray._core.schema import RunConfig
from zoray._core.schema.tasks.reward import RewardTask
from zoray._core.schema.tasks.supervised import LabelWordsTask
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
    step = step_to_load(folder, config, ledger.next_step, step, ledger.floor)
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
    """Print up to `count` completions, or predicted label words that training has changed.

    Raises:
        ConfigError: The run has neither label words nor completions, or lacks the held-out data that it needs.
    """
    folder, config, ledger = open_for_held_out(run, output_dir, overrides)
    has_rewards = isinstance(config.task, RewardTask)
    is_scored = has_rewards or isinstance(config.task, LabelWordsTask)
    where = folder.store.locate("config.yaml")
    if not (is_scored or (is_built_in(config.task) and writes_text(folder, config, ledger))):
        what = "Only runs that generate text, or that have label words, have answers to show."
        data = "" if config.task.held_out else f" {policy_of(config).data_section()}.eval=PATH"
        raise ConfigError(what, where=where, advice=f"`zoray eval {folder.reference}{data}` measures this run")
    needs_held_out = config.hides_data or config.task.classifies or getattr(config.task, "has_turns", False)
    if config.task.held_out is None and (needs_held_out or not is_built_in(config.task)):
        advice = f"add {policy_of(config).data_section()}.eval=PATH to the command"
        raise ConfigError("The run has no held-out data.", where=where, advice=advice)
    if config.task.held_out is None or not is_scored:
        with redacted_unless_terminal(config):
            show_completions(folder, config, ledger, count)
        return
    replica = base_replica(folder, config, ledger)
    tokenizer = load_tokenizer(config.model_keys)
    task = open_task(config, ledger, tokenizer, folder.address)
    for warning in task.warnings:
        plain_console(stderr=True).print(f"warning: {warning}")
    replica.objective = task.objective
    # Batches are sorted by length, so the one in the middle has typical prompts.
    number = task.eval_batches // 2 if has_rewards else 0
    batch = task.eval_batch(number)
    # What the replica evaluates: for a linear probe, the features of the batch in place of its tokens.
    inputs = make_batches(config, task, replica.model, place_of(replica)).of_evaluation(number)

    def scored() -> tuple[RowLosses, list[str]]:
        losses = replica.evaluate(inputs)
        if not isinstance(task.objective, Rewarded):
            return losses, []
        return losses, list(map(_shown, task.objective.completions, task.objective.scoring.latest))

    before, old_completions = scored()
    step = step_to_load(folder, config, ledger.next_step, None, ledger.floor)
    replay(replica, ledger, folder.snapshots_of(config), folder.agreed_digests(ledger), step)
    after, new_completions = scored()
    if not has_rewards:
        _show_choices(config, tokenizer, batch, before.outputs, after.outputs, count)
        return
    console = plain_console()
    prompts = rows_of(batch)
    gains = (before.sums - after.sums).tolist()
    better = sum(gain > 0 for gain in gains)
    worse = sum(gain < 0 for gain in gains)
    console.print(f"Of {len(gains)} held-out prompts, {better} got better and {worse} worse. These are typical:")
    for row in _typical(gains, count):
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


def _typical(gains: Sequence[float], count: int) -> list[int]:
    """Return the rows at evenly spaced quantiles of the gains, from the median outward."""
    order = sorted(range(len(gains)), key=gains.__getitem__)
    count = min(count, len(order))
    places = [(2 * part + 1) * len(order) // (2 * count) for part in range(count)]
    return [order[place] for place in sorted(places, key=lambda place: abs(place - len(order) // 2))]


def _reward(losses: RowLosses, row: int) -> str:
    return f"{-float(losses.sums[row]):z.2f}" if losses.counts[row] else "unknown"


def _show_choices(config: RunConfig, tokenizer: Any, batch: Batch, before: Any, after: Any, count: int) -> None:
    """Print how the predicted label words have changed; `before` and `after` are scores (examples, words)."""
    task: Any = config.task
    words = list(task.label_words.values())
    prompts = _prompts(tokenizer, batch, is_seq2seq(config.model_keys) or MASKED in batch)
    right = Candidates(False).score_batch(batch)["labels"].cpu()
    old = before.argmax(1).cpu()
    new = after.argmax(1).cpu()
    changed = (old != new).nonzero().flatten().tolist()
    console = plain_console()
    console.print(
        f"{int((new == right).sum())} of {len(prompts)} answers are right, {int((old == right).sum())} before"
    )
    console.print(f"training has changed {len(changed)} of them" + (", for example:" if changed else ""))
    for row in changed[:count]:
        verdict = "which is right" if new[row] == right[row] else f"but {words[right[row]]} is right"
        console.print(f"  {prompts[row]} ...\n    {words[old[row]]} before, {words[new[row]]} after, {verdict}")


def _prompts(tokenizer: Any, batch: Batch, is_source: bool) -> list[str]:
    """Return the prompt of each example, without the lines that all start with, such as few-shot examples.

    Args:
        is_source: Whether the batch is an encoder's, whose `input_ids` have nothing but the prompts.
    """
    # Words that start with the same token have a row each, all with the same prompt.
    rows = batch["candidate"] == 0 if "candidate" in batch else slice(None)
    if is_source:
        starts = batch["attention_mask"][rows].sum(1).tolist()
    else:
        starts = (batch["labels"][rows] >= 0).int().argmax(1).tolist()
    prompts = [tokenizer.decode(ids[:start]) for ids, start in zip(batch["input_ids"][rows], starts, strict=True)]
    shared = os.path.commonprefix(prompts).rfind("\n") + 1  # noqa: RUF071 (no paths)
    return [prompt[shared:] for prompt in prompts]
