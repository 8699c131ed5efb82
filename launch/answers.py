"""`zoray answers`: what a stored run's model says to held-out examples, before training and after."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import islice
from typing import Any

from launch.stored import base_replica, open_run, open_task, place_of
from launch.view import plain_console
from zoray.config import LabelWordsTask, RewardTask, RunConfig
from zoray.data.reward import Rewarded, rows_of
from zoray.errors import ConfigError
from zoray.forward.loss import Batch, count_rows, parted
from zoray.forward.objective import Candidates
from zoray.loading import make_batches
from zoray.models.source import load_tokenizer
from zoray.snapshot import replay


def show_answers(run: str, count: int, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Print answers to held-out examples that training has changed, with those before.

    Raises:
        ConfigError: the run has no held-out data, or neither label words nor rewards.
    """
    folder, config, ledger = open_run(run, output_dir, overrides=overrides)
    rewards = isinstance(config.task, RewardTask)
    if config.task.eval is None or not (rewards or isinstance(config.task, LabelWordsTask)):
        what = "Only runs with held-out data, and with label words or rewards, have answers to show."
        raise ConfigError(what, where=str(folder.config_path), advice="`zoray eval` measures the loss of any run")
    replica = base_replica(folder, config, ledger)
    tokenizer = load_tokenizer(config)
    task = open_task(config, ledger, tokenizer)
    replica.objective = task.objective
    batch, read = task.eval_batch(0), make_batches(config, task, replica.model, place_of(replica)).of_evaluation(0)
    if rewards and 0 < count < (rows := count_rows(read)):  # generating takes long, and only these are shown
        batch, read = (parted(each, [count, rows - count])[0] for each in (batch, read))
    before, written = replica.evaluate(read), getattr(task.objective, "answers", [])
    replay(replica, ledger, folder.snapshots_of(config), folder.agreed_digests(ledger), None)
    after, console = replica.evaluate(read), plain_console()
    if isinstance(task.objective, Rewarded):
        rewards_of = [
            [f"{-cost:.2f}" if rated else "unknown" for cost, rated in zip(each.sums, each.counts, strict=True)]
            for each in (before, after)
        ]
        answers = zip(rows_of(batch), written, task.objective.answers, *rewards_of, strict=True)
        for (prompt, _), old, new, first, last in islice(answers, count):
            console.print(f"{prompt}\n    before, reward {first}: {old}\n    after,  reward {last}: {new}")
        return
    _show_choices(config, tokenizer, batch, before.outputs, after.outputs, count)


def _show_choices(config: RunConfig, tokenizer: Any, batch: Batch, before: Any, after: Any, count: int) -> None:
    """Print how choices between label words have changed; `before` and `after` are their likelihoods."""
    task: Any = config.task
    words, console = list(task.label_words.values()), plain_console()
    # Words that begin with the same token have a row each, all with the same prompt.
    first = batch["candidate"] == 0 if "candidate" in batch else slice(None)
    tokens, labels, right = batch["input_ids"][first], batch["labels"][first], Candidates(False).score_batch(batch)
    starts = (labels >= 0).int().argmax(1).tolist()
    prompts = [tokenizer.decode(row[:start]) for row, start in zip(tokens, starts, strict=True)]
    # Whole lines that all prompts begin with are not shown.
    common = os.path.commonprefix(prompts).rfind("\n") + 1  # noqa: RUF071 (these are no paths)
    rows = list(zip(prompts, before.argmax(1).cpu(), after.argmax(1).cpu(), right["labels"], strict=True))
    changed = [row for row in rows if row[1] != row[2]]
    counts = [sum(int(row[3] == row[place]) for row in rows) for place in (1, 2)]
    console.print(f"{counts[1]} of {len(rows)} answers are right, {counts[0]} before")
    console.print(f"training has changed {len(changed)} of them" + (", for example:" if changed else ""))
    for prompt, old, new, best in changed[:count]:
        verdict = "which is right" if new == best else f"but {words[best]} is right"
        console.print(f"  {prompt[common:]} ...\n    {words[old]} before, {words[new]} after, {verdict}")
