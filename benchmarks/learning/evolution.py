"""Evolution strategies with rewards: `evolution` beside `grouped` and policy gradients, at equal CPU time.

    python -m benchmarks.learning.evolution one-word|people [--lengths]

Run `python configs/reward/make_data.py` first. `grouped` compares each direction's reward with the mean of the other
directions on the same prompts, and so needs one evaluation for a direction, and not two. A published variant
of that idea is LOO-ROLL (arXiv 2609.10980). Zoray refuses `grouped` with rewards, and this script lifts the refusal.

Both kinds of evolution strategies train `calibrated`. On `one-word`, with a seed of its own, `evolution` tries two
rates, and `grouped` three shapes of a pass. Each takes its best for three further seeds, and `people` takes the
settings that `one-word` has recorded. Policy gradients have their defaults. A run stops with the step that uses up its
CPU time, which includes the calibration, and its learning rate falls linearly with the time that is left. Each core has
one run. Rewards are those of greedy completions of held-out prompts.

The rule was fixed beforehand: `grouped` wins a task if the mean of its differences from `evolution` exceeds their
standard error. It is offered only if it wins one task, and does not lose the other by the same rule.
"""

from __future__ import annotations

import argparse
import math
import statistics
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import replace
from typing import NamedTuple
from unittest.mock import patch

import torch

from benchmarks.learning.reward import SEEDS, configure, held_out
from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, record
from benchmarks.support.results import stored_figures
from tests.support.local_run import LocalRun, run_steps
from zoray.step.pacing.pace import Pacing

TASKS = {"one-word": ("quickstart", sized(200.0, 1.0)), "people": ("people", sized(450.0, 1.0))}
"""The example of each task, and the CPU seconds of a run."""


class Setting(NamedTuple):
    """Keys of a run, and its multiple of the default learning rate."""

    name: str
    keys: Sequence[str] = ()
    factor: float = 1.0


def grouped(directions_per_pass: int, prompts_per_pass: int) -> Setting:
    """Return a shape of `grouped` with 64 completions a step. At twice the default rate, as it has more directions."""
    keys = [f"directions={64 // prompts_per_pass}", f"directions_per_pass={directions_per_pass}"]
    keys += [f"per_direction_batch_size={prompts_per_pass}", "method=grouped"]
    return Setting(f"{directions_per_pass} directions share {prompts_per_pass} prompts", [*CALIBRATED, *keys], 2.0)


CALIBRATED = ["optimizer=null", "trainable=calibrated", "max_steps=16"]
TRAINERS = {
    "evolution": [Setting("defaults", CALIBRATED), Setting("twice the rate", CALIBRATED, 2.0)],
    "grouped": [grouped(16, 2), grouped(8, 2), grouped(4, 4)],
    "policy-gradient": [Setting("defaults")],
}
TUNED_ON = "one-word"
TRIAL_SEED = 100
HELD_OUT = 128


def prepare(task: str, setting: Setting, seed: int) -> LocalRun:
    """Load and calibrate a run."""
    keys = [*setting.keys, f"seed={seed}", f"max_eval_samples={HELD_OUT}", "grow=null"]
    with patch("zoray.schema.conflicts._first_conflict", return_value=None):
        return LocalRun(configure(TASKS[task][0], *keys))


def untrained(task: str) -> float:
    """Return the held-out reward of the base model."""
    return held_out(prepare(task, Setting("defaults"), 0))[0]


def completion_lengths(task: str) -> Figure:
    """Count the base model's held-out completions that reach `max_new_tokens`, by tokenizing their texts."""
    run = prepare(task, Setting("defaults"), 0)
    objective = run.task.objective
    limit = run.config.task.max_new_tokens
    lengths: list[int] = []
    for number in range(run.task.eval_batches):
        run.worker.evaluate(run.batches.of_evaluation(number))
        lengths += map(len, objective.generator.token_ids(objective.completions))
    return Figure(f"{task}-lengths", at_limit=sum(length >= limit for length in lengths), completions=len(lengths))


def train(task: str, setting: Setting, seed: int) -> tuple[float, int]:
    """Return the held-out reward and the number of steps of a run."""
    budget = TASKS[task][1]
    end = time.process_time() + budget
    run = prepare(task, setting, seed)
    step_began = time.process_time()

    def rate(_: float) -> float:
        return setting.factor * run.config.peak_rate * (end - step_began) / budget

    steps = 0
    for _ in run_steps([run.worker], run.committer, replace(Pacing.of(run.config), max_steps=10**6), rate):
        steps += 1
        step_began = time.process_time()
        if step_began >= end:
            break
    reward, _ = held_out(run)
    print(
        f"{task}, {run.config.update_rule}, {setting.name}, seed {seed}: {reward:.3f} after {steps} steps", flush=True
    )
    return reward, steps


def tune(pool: Executor) -> dict[str, Setting]:
    """Return each trainer's best setting on `TUNED_ON`."""
    tuned = {trainer: settings for trainer, settings in TRAINERS.items() if len(settings) > 1}
    trials = {name: [pool.submit(train, TUNED_ON, setting, TRIAL_SEED) for setting in tuned[name]] for name in tuned}
    best = {trainer: settings[0] for trainer, settings in TRAINERS.items()}
    for trainer, runs_of_settings in trials.items():
        rewards = [run.result()[0] for run in runs_of_settings]
        best[trainer] = tuned[trainer][rewards.index(max(rewards))]
    return best


def recorded_setting(trainer: str) -> Setting:
    """Return the setting that `tune` chose for a trainer."""
    name = stored_figures()[f"evolution/{TUNED_ON}-{trainer}"]["values"]["setting"]
    return next(setting for setting in TRAINERS[trainer] if setting.name == name)


def measure(task: str, best: dict[str, Setting], pool: Executor) -> list[Figure]:
    """Run all trainers on a task, in turn for each seed."""
    runs = [{trainer: pool.submit(train, task, best[trainer], seed) for trainer in TRAINERS} for seed in SEEDS]
    before = pool.submit(untrained, task).result()
    results = [{trainer: run.result() for trainer, run in of_seed.items()} for of_seed in runs]
    gains = [of_seed["grouped"][0] - of_seed["evolution"][0] for of_seed in results]
    error = statistics.stdev(gains) / math.sqrt(len(gains))
    figures = [Figure(f"{task}-gain", gain=statistics.fmean(gains), error=error, before=before, seconds=TASKS[task][1])]
    for trainer in TRAINERS:
        rewards, steps = zip(*(of_seed[trainer] for of_seed in results), strict=True)
        figures.append(Figure(f"{task}-{trainer}", rewards=rewards, steps=steps, setting=best[trainer].name))
    return figures


def main() -> None:
    """Measure one task, and record its figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--lengths", action="store_true", help="only measure the base model's completion lengths")
    arguments = parser.parse_args()
    task = arguments.task
    if arguments.lengths:
        record(__file__, [completion_lengths(task)])
        return
    with ProcessPoolExecutor(sized(None, 1), initializer=torch.set_num_threads, initargs=(1,)) as pool:
        best = tune(pool) if task == TUNED_ON else {trainer: recorded_setting(trainer) for trainer in TRAINERS}
        record(__file__, measure(task, best, pool))


if __name__ == "__main__":
    main()
