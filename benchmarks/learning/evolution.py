"""Evolution strategies beside policy gradients at equal CPU time, on the job of `make quickstart-reward`.

    python -m benchmarks.learning.evolution [--trainers evolution ...] [--trials]

Run `python configs/quickstart/prepare.py` first.

Evolution strategies train `calibrated`. `--trials` runs each of their settings once, with a seed of its own. Without
it, they take the setting that was best in the trials, for three further seeds. Policy gradients have their defaults.

A run stops with the step that uses up its CPU time, on one thread. That time includes the calibration, which runs once
for each seed, and the learning rate falls linearly with the time that is left. Rewards are those of greedy completions
of held-out prompts.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import torch

from benchmarks.learning.reward import SEEDS, configure, held_out
from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, record
from benchmarks.support.results import stored_figures
from tests.support.local_run import LocalRun, run_steps
from zoray.step.pacing.pace import Pacing

SECONDS = sized(80.0, 1.0)
"""The CPU time of a run, on an AMD EPYC."""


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

TRAINERS = {
    "evolution": [Setting("defaults", CALIBRATED), Setting("twice the rate", CALIBRATED, 2.0)],
    "policy-gradient": [Setting("defaults")],
}
TRIAL_SEED = 100
HELD_OUT = 128


def prepare(setting: Setting, seed: int, calibration: bytes | None = None) -> LocalRun:
    """Load a run, and calibrate it unless it is given a calibration."""
    keys = [*setting.keys, f"seed={seed}", f"max_eval_samples={HELD_OUT}", "grow=null", "max_batch_size=null"]
    return LocalRun(configure(*keys), trainable_file=calibration)


@cache
def start(seed: int, is_calibrated: bool) -> tuple[bytes | None, float]:
    """Return the calibration of a seed's runs, if they have one, and the CPU seconds of loading and calibrating."""
    began = time.process_time()
    run = prepare(Setting("defaults", CALIBRATED if is_calibrated else ()), seed)
    return run.trainable_file, time.process_time() - began


def train(setting: Setting, seed: int) -> Outcome:
    """Train until the CPU time is used up."""
    calibration, spent = start(seed, "trainable=calibrated" in setting.keys)
    run = prepare(setting, seed, calibration)
    step_began = time.process_time()
    end = step_began + SECONDS - spent

    def rate(_: float) -> float:
        return setting.factor * run.config.peak_rate * max(0.0, end - step_began) / SECONDS

    zero_shares = []
    for update in run_steps([run.worker], run.committer, replace(Pacing.of(run.config), max_steps=10**6), rate):
        zero_shares.append(statistics.fmean(slope == 0 for slope in update.slopes))
        step_began = time.process_time()
        if step_began >= end:
            break
    outcome = Outcome(held_out(run)[0], len(zero_shares), statistics.fmean(zero_shares))
    print(f"{run.config.update_rule}, {setting.name}, seed {seed}, {spent:.0f} s to start: {outcome}", flush=True)
    return outcome


def trials() -> None:
    """Run and record each setting of the trainers that have a choice."""
    prepare(Setting("defaults"), TRIAL_SEED)  # no run's time includes the imports
    for settings in TRAINERS.values():
        for setting in settings if len(settings) > 1 else ():
            reward, steps, share = train(setting, TRIAL_SEED)
            record(__file__, [Figure(f"trial {setting.name}", reward=reward, steps=steps, zero_share=share)])


def best_of(settings: Sequence[Setting]) -> Setting:
    """Return the setting with the highest reward in the recorded trials."""
    figures = stored_figures()
    return max(settings, key=lambda each: figures[f"evolution/trial {each.name}"]["values"]["reward"])


def measure(trainers: Sequence[str]) -> list[Figure]:
    """Run some trainers, in turn for each seed."""
    best = {name: best_of(TRAINERS[name]) if len(TRAINERS[name]) > 1 else TRAINERS[name][0] for name in trainers}
    prepare(Setting("defaults"), 0)  # no run's time includes the imports
    results = [{trainer: train(setting, seed) for trainer, setting in best.items()} for seed in SEEDS]
    figures = []
    for trainer, setting in best.items():
        rewards, steps, _ = zip(*(of_seed[trainer] for of_seed in results), strict=True)
        figures.append(Figure(trainer, rewards=rewards, steps=steps, setting=setting.name))
    return figures


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    parser.add_argument("--trials", action="store_true", help="only run each setting once")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    if arguments.trials:
        trials()
    else:
        record(__file__, measure(arguments.trainers))


if __name__ == "__main__":
    main()
