"""Evolution strategies with rewards: `evolution` beside `grouped` and policy gradients, at equal CPU time.

    python -m benchmarks.learning.evolution one-word|people [--trainers evolution ...] [--trials]

Run `python configs/reward/make_data.py` first. `grouped` compares each direction's reward with the mean of the other
directions on the same prompts, and so needs one evaluation for a direction, and not two. A published variant
of that idea is LOO-ROLL (arXiv 2609.10980). Zoray refuses `grouped` with rewards, and this script lifts the refusal.

Evolution strategies train `calibrated`. `--trials` runs each setting once, with a seed of its own. Without it, each
trainer takes the setting that was best in the trials on `one-word`, for three further seeds. Policy gradients have
their defaults. A run stops with the step that uses up its CPU time, on one thread. That time includes the calibration,
which runs once for each seed, and the learning rate falls linearly with the time that is left. Rewards are those of
greedy completions of held-out prompts.

The rule was fixed beforehand: `grouped` wins a task if the mean of its differences from `evolution` exceeds their
standard error. It is offered only if it wins one task, and does not lose the other by the same rule.
"""

from __future__ import annotations

import argparse
import math
import statistics
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import NamedTuple
from unittest.mock import patch

import torch

from benchmarks.learning.reward import SEEDS, configure, held_out
from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, record
from benchmarks.support.results import stored_figures
from tests.support.local_run import LocalRun, run_steps
from zoray.step.pacing.pace import Pacing

TASKS = {"one-word": ("quickstart", sized(80.0, 1.0)), "people": ("people", sized(450.0, 1.0))}
"""The example of each task, and the CPU seconds of a run. The first are for an AMD EPYC, the second for a Xeon."""


class Setting(NamedTuple):
    """Keys of a run, and its multiple of the default learning rate."""

    name: str
    keys: Sequence[str] = ()
    factor: float = 1.0


class Outcome(NamedTuple):
    """The held-out reward of a run, its steps, and the share of its slopes that were 0."""

    reward: float
    steps: int
    zero_share: float


CALIBRATED = ["optimizer=null", "trainable=calibrated", "max_steps=16"]
GROUPED = [*CALIBRATED, "method=grouped", "directions=16", "directions_per_pass=4", "per_direction_batch_size=4"]
"""It learned more than 32 directions of which 8 or 16 share 2 prompts."""

TRAINERS = {
    "evolution": [Setting("defaults", CALIBRATED), Setting("twice the rate", CALIBRATED, 2.0)],
    "grouped": [Setting("4 directions share 4 prompts", GROUPED, 2.0)],
    "policy-gradient": [Setting("defaults")],
}
TUNED_ON = "one-word"
TRIAL_SEED = 100
HELD_OUT = 128


def prepare(task: str, setting: Setting, seed: int, calibration: bytes | None = None) -> LocalRun:
    """Load a run, and calibrate it unless it is given a calibration."""
    keys = [*setting.keys, f"seed={seed}", f"max_eval_samples={HELD_OUT}", "grow=null", "max_batch_size=null"]
    with patch("zoray.schema.conflicts._first_conflict", return_value=None):
        return LocalRun(configure(TASKS[task][0], *keys), trainable_file=calibration)


@cache
def start(task: str, seed: int, is_calibrated: bool) -> tuple[bytes | None, float]:
    """Return the calibration of a seed's runs, if they have one, and the CPU seconds of loading and calibrating."""
    began = time.process_time()
    run = prepare(task, Setting("defaults", CALIBRATED if is_calibrated else ()), seed)
    return run.trainable_file, time.process_time() - began


def untrained(task: str) -> float:
    """Return the held-out reward of the base model."""
    return held_out(prepare(task, Setting("defaults"), 0))[0]


def train(task: str, setting: Setting, seed: int) -> Outcome:
    """Train until the task's CPU time is used up."""
    budget = TASKS[task][1]
    calibration, spent = start(task, seed, "trainable=calibrated" in setting.keys)
    run = prepare(task, setting, seed, calibration)
    step_began = time.process_time()
    end = step_began + budget - spent

    def rate(_: float) -> float:
        return setting.factor * run.config.peak_rate * max(0.0, end - step_began) / budget

    zero_shares = []
    for update in run_steps([run.worker], run.committer, replace(Pacing.of(run.config), max_steps=10**6), rate):
        zero_shares.append(statistics.fmean(slope == 0 for slope in update.slopes))
        step_began = time.process_time()
        if step_began >= end:
            break
    outcome = Outcome(held_out(run)[0], len(zero_shares), statistics.fmean(zero_shares))
    print(
        f"{task}, {run.config.update_rule}, {setting.name}, seed {seed}, {spent:.0f} s to start: {outcome}", flush=True
    )
    return outcome


def trials(task: str) -> None:
    """Run and record each setting of the trainers that have a choice."""
    prepare(task, Setting("defaults"), TRIAL_SEED)  # no run's time includes the imports
    for settings in TRAINERS.values():
        for setting in settings if len(settings) > 1 else ():
            reward, steps, share = train(task, setting, TRIAL_SEED)
            record(__file__, [Figure(f"{task}-trial {setting.name}", reward=reward, steps=steps, zero_share=share)])


def best_of(settings: Sequence[Setting]) -> Setting:
    """Return the setting with the highest reward in the recorded trials."""
    figures = stored_figures()
    return max(settings, key=lambda each: figures[f"evolution/{TUNED_ON}-trial {each.name}"]["values"]["reward"])


def measure(task: str, trainers: Sequence[str]) -> list[Figure]:
    """Run some trainers on a task, in turn for each seed."""
    best = {name: best_of(TRAINERS[name]) if len(TRAINERS[name]) > 1 else TRAINERS[name][0] for name in trainers}
    prepare(task, Setting("defaults"), 0)  # no run's time includes the imports
    results = [{trainer: train(task, setting, seed) for trainer, setting in best.items()} for seed in SEEDS]
    figures = []
    for trainer, setting in best.items():
        rewards, steps, _ = zip(*(of_seed[trainer] for of_seed in results), strict=True)
        figures.append(Figure(f"{task}-{trainer}", rewards=rewards, steps=steps, setting=setting.name))
    if {"grouped", "evolution"} <= best.keys():
        gains = [of_seed["grouped"].reward - of_seed["evolution"].reward for of_seed in results]
        gain = statistics.fmean(gains)
        error = statistics.stdev(gains) / math.sqrt(len(gains))
        figures.append(Figure(f"{task}-gain", gain=gain, error=error, before=untrained(task), seconds=TASKS[task][1]))
    return figures


def main() -> None:
    """Measure one task, and record its figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    parser.add_argument("--trials", action="store_true", help="only run each setting once")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    if arguments.trials:
        trials(arguments.task)
    else:
        record(__file__, measure(arguments.task, arguments.trainers))


if __name__ == "__main__":
    main()
