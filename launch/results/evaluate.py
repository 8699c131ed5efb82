"""A stored run on its held-out data: its scores for `zoray eval`, and its outputs for `zoray answers`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from actors.replica.redaction import redacted_unless_terminal
from launch.policy import policy_of
from launch.results.choices import show_choices
from launch.results.completions import show_completions
from launch.results.held import held_step
from launch.results.predictor import Load, Predictor, Rewarded, forms_of
from launch.results.stored import open_for_held_out
from launch.terminal.class_lines import class_details, class_summary
from launch.terminal.console import plain_console
from launch.terminal.outcome import step_to_evaluate
from zoray.errors import ConfigError
from zoray.ledger.evaluation import Evaluation, Metric
from zoray.ledger.log import Ledger
from zoray.plurals import counted
from zoray.run.class_report import ClassReporter
from zoray.run.folder import RunFolder
from zoray.run_file.file_forms import with_held_out_forms
from zoray.schema import RunConfig
from zoray.schema.tasks.reward import RewardTask
from zoray.step.rollouts.episodes import Episode
from zoray.system import strict_json

_IN_JSON = ("loss", "standard_error", "count", "correct", "score")


def evaluate(
    run: str, step: int | None, as_json: bool, output_dir: str, overrides: Sequence[str] = (), load: Load = Predictor
) -> None:
    """Print the mean loss over all held-out examples, its standard error, and a classification's scores by class.

    With `task.metrics`, also print their scores, beside those of the model before training.

    Raises:
        ConfigError: The run has no held-out data.
    """
    step, metric, result, by_class, base = evaluation_by_class(run, step, output_dir, overrides, load)
    if as_json:
        figures = {name: getattr(result, name) for name in _IN_JSON}
        print(strict_json.dumps({"step": step} | figures | metric_means(result, base) | by_class))
    else:
        if base:
            plain_console().print(f"before training: held-out {base.text(metric)}{_on_examples(base)}")
        plain_console().print(f"step {step}: held-out {result.text(metric)}{_on_examples(result)}")
        report = {"step": step} | by_class
        for line in class_summary(report) + class_details(report):
            plain_console().print(line, emoji=False)


def evaluation(run: str, step: int | None, output_dir: str, overrides: Sequence[str]) -> tuple[int, Metric, Evaluation]:
    """Return the step that `evaluate` takes, the run's metric, and the result."""
    return evaluation_by_class(run, step, output_dir, overrides)[:3]


def evaluation_by_class(
    run: str, step: int | None, output_dir: str, overrides: Sequence[str], load: Load = Predictor
) -> tuple[int, Metric, Evaluation, dict[str, Any], Evaluation | None]:
    """Return the step, the run's metric, the result, its report by class, and with `task.metrics` that of step 0."""
    with _opened(run, output_dir, overrides, step) as (folder, config, ledger, step):
        if config.task.metrics:
            config.task.try_functions()  # before a model is loaded
        base = load(folder, config, ledger, 0).evaluate().evaluation if config.task.metrics and step else None
        result, warnings = load(folder, config, ledger, step).evaluate()
    _warn([*warnings, *result.lost_metrics])
    _warn([f"before training, {text}" for text in (base.lost_metrics if base else ())])
    by_class = ClassReporter.of(config, ledger.header).report(result.class_counts)
    return step, config.task.metric, result, by_class, base


def metric_means(result: Evaluation, base: Evaluation | None) -> dict[str, float | None]:
    """Return the scores of `task.metrics` as `metrics/NAME`, and those before training as `base/metrics/NAME`."""
    return result.metric_means | {f"base/{name}": mean for name, mean in (base.metric_means if base else {}).items()}


def _on_examples(evaluation: Evaluation) -> str:
    return "" if evaluation.is_lost else f", on {counted(evaluation.count, 'example')}"


def show_answers(run: str, count: int, output_dir: str, overrides: Sequence[str] = (), load: Load = Predictor) -> None:
    """Print up to `count` held-out rows with what the model says of them, the wrong ones first.

    Raises:
        ConfigError: The run has a task of its own without rewards, or lacks the held-out data that it needs.
    """
    with _opened(run, output_dir, overrides, None) as opened:
        _show_answers(*opened, count, load)


@contextmanager
def _opened(
    run: str, output_dir: str, overrides: Sequence[str], step: int | None
) -> Iterator[tuple[RunFolder, RunConfig, Ledger, int]]:
    folder, config, ledger = open_for_held_out(run, output_dir, overrides)

    def choose(ledger: Ledger) -> int | None:
        return step_to_evaluate(folder, config, ledger.next_step, step, ledger.floor)

    with held_step(folder, config, ledger, choose) as (held, chosen):
        yield folder, config, held, chosen


def _show_answers(folder: RunFolder, config: RunConfig, ledger: Ledger, step: int, count: int, load: Load) -> None:
    task = config.task
    if isinstance(task, RewardTask) and task.held_out is not None:
        before, warnings = load(folder, config, ledger, 0).rewarded()
        _warn(warnings)
        _show_rewards(before, load(folder, config, ledger, step).rewarded()[0], count)
        return
    config = with_held_out_forms(config)
    generates = any(form.kind == "completion" for form in forms_of(folder, config, ledger))
    if task.held_out is None and (config.hides_data or not generates or getattr(task, "has_turns", False)):
        advice = f"add {policy_of(config).data_section()}.eval=PATH to the command"
        raise ConfigError("The run has no held-out data.", where=folder.store.locate("config.yaml"), advice=advice)
    with redacted_unless_terminal(config):
        (show_completions if generates else show_choices)(folder, config, ledger, step, count, load)


def _show_rewards(before: list[Rewarded], after: list[Rewarded], count: int) -> None:
    """Print completions or episodes with their rewards before and after training."""
    console = plain_console()
    pairs = list(zip(before, after, strict=True))
    gains = [(new.reward or 0.0) - (old.reward or 0.0) for old, new in pairs]
    better = sum(gain > 0 for gain in gains)
    worse = sum(gain < 0 for gain in gains)
    console.print(f"Of {len(gains)} held-out prompts, {better} got better and {worse} worse. The lowest rewards first:")
    # A completion without a reward comes last.
    for old, new in sorted(pairs, key=lambda pair: (pair[1].reward is None, pair[1].reward or 0.0))[: max(0, count)]:
        console.print(new.prompt)
        console.print(f"    before, reward {_reward(old)}:{_shown(old.completion, old.episode)}")
        console.print(f"    after,  reward {_reward(new)}:{_shown(new.completion, new.episode)}")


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


def _reward(row: Rewarded) -> str:
    return "unknown" if row.reward is None else f"{row.reward:z.2f}"


def _warn(warnings: Sequence[str]) -> None:
    for warning in warnings:
        plain_console(stderr=True).print(f"warning: {warning}")
