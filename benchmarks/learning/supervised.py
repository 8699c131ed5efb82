"""What Zoray learns, beside `peft` LoRA with torch's AdamW.

    python -m benchmarks.learning.supervised DATA [options]

DATA has a folder for each task, with train.jsonl and validation.jsonl; benchmarks/README.md names their columns. Each
run adds a line to benchmarks/learning/supervised.jsonl when it ends, and is not repeated without --again. So the
command can be stopped and started again, also several times at once for different tasks. The figures are made of the
latest line of each task, trainer and seed.

A trainer is `peft at RATE` or one of Zoray's, which may be followed by ` at RATE` too. The baseline of a task is `peft`
at its best rate. Models are in bfloat16, as on GPUs, except the largest: that is slow on most CPUs.

The default rate of classifiers is cautious, because RoBERTa collapses at 0.0023.

`muon` is compared with `adamw` on the task `e2e`: on all blocks, on the top 10 of 30, and with SPSA below those.
"""

from __future__ import annotations

import argparse
import json
import time
from collections import deque
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

import torch

from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, current_origin, record
from benchmarks.support.learning_tasks import LORA, TASKS, batch_size_of, configure, lora_steps, unrelated_loss
from tests.support.configs import with_traits
from tests.support.local_run import LocalRun
from zoray.schema.traits import Trait

RUNS = Path(__file__).with_name("supervised.jsonl")

BASELINE = "peft"
DEFAULT = "adamw"
TOP_BLOCKS = f"backprop_blocks={sized(10, 1)}"

TRAINERS = {
    BASELINE: ["method=curvature", LORA],  # only for its model and data: Zoray takes no step of this run
    DEFAULT: ["optimizer=adamw"],
    "muon": ["optimizer=muon"],
    "muon, top blocks": ["optimizer=muon", TOP_BLOCKS],
    "muon, lower blocks": ["optimizer=muon", TOP_BLOCKS, "lower_blocks=spsa"],
}
"""Each trainer's run has these keys."""

Result = dict[str, Any]
"""A line of supervised.jsonl."""


def start(data: Path, task: str, trainer: str, seed: int) -> tuple[LocalRun, Iterator[Any]]:
    """Return a run at step 0, and an iterator that takes its steps."""
    batch_size = batch_size_of(task)
    name, _, rate = trainer.partition(" at ")
    dtype = "float32" if task == "e2e-1.7b" else "bfloat16"
    keys = [f"seed={seed}", f"dtype={dtype}", *TRAINERS[name], f"learning_rate={rate or 'null'}"]
    if name == BASELINE:
        run = LocalRun(with_traits(configure(data, task, keys), Trait.SEEDED_HEAD))  # a random head, as `peft` has
        return run, lora_steps(run.config, run.model, run.task, float(rate), batch_size, packed=True)
    run = LocalRun(configure(data, task, [*keys, f"batch_size={batch_size}"]))
    return run, run.steps()


def train(data: Path, task: str, trainer: str, seed: int) -> Result:
    """Train on one thread, and evaluate."""
    torch.set_num_threads(1)
    origin = current_origin()
    run, steps = start(data, task, trainer, seed)
    started = time.process_time()
    (last,) = deque(steps, maxlen=1)
    minutes = (time.process_time() - started) / 60
    evaluation = run.evaluate()
    forgets = not run.task.num_labels and task != "e2e-1.7b"
    return {
        "task": task,
        "trainer": trainer,
        "seed": seed,
        "loss": round(evaluation.loss, 4),
        "accuracy": round(evaluation.accuracy or 0.0, 4),
        "unrelated": round(unrelated_loss(data, run.model, run.task.tokenizer), 4) if forgets else None,
        "rate": run.config.peak_rate,
        "bytes": len(last.encode()) if last else None,
        "examples": evaluation.count,
        "minutes": round(minutes, 1),
        "origin": origin,
    }


def results_of(task: str) -> dict[str, dict[int, Result]]:
    """Return the latest result of each trainer and seed."""
    latest: dict[str, dict[int, Result]] = {}
    for result in map(json.loads, RUNS.read_text().splitlines()):
        if result["task"] == task:
            latest.setdefault(result["trainer"], {})[result["seed"]] = result
    return dict(sorted(latest.items()))


def metric_of(task: str) -> str:
    """Return what a task is judged by."""
    return "accuracy" if task.startswith("trec") else "loss"


def baselines_of(task: str) -> list[str]:
    """Return the trainers that are `peft` at some rate, the best on seed 0 first."""
    results = results_of(task)
    sign = -1 if metric_of(task) == "accuracy" else 1
    names = [name for name in results if name.startswith(BASELINE)]
    return sorted(names, key=lambda name: sign * results[name][0][metric_of(task)])


def figures(task: str) -> Iterator[Figure]:
    """Yield the baseline at its best rate, and each of Zoray's trainers. Values are means over the seeds."""
    results = results_of(task)
    baselines = baselines_of(task)
    for trainer in (name for name in results if name not in baselines[1:]):
        runs = list(results[trainer].values())
        name = BASELINE if trainer in baselines else trainer
        unrelated = [run["unrelated"] for run in runs if run["unrelated"] is not None]
        yield Figure(
            f"{task}: {name}",
            runs[0]["origin"],
            score=mean(run[metric_of(task)] for run in runs),
            unrelated=mean(unrelated) if unrelated else None,
            bytes=runs[0].get("bytes"),
        )


def main() -> None:
    """Make the runs that are missing, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="*", choices=TASKS, default=list(TASKS))
    parser.add_argument("--trainers", nargs="*", default=[f"{BASELINE} at 0.002", DEFAULT])
    parser.add_argument("--seeds", nargs="*", type=int, default=[0])
    parser.add_argument("--again", action="store_true", help="also repeat runs that have a result")
    args = parser.parse_args()
    RUNS.touch()
    for task, trainer in product(args.tasks, args.trainers):
        for seed in args.seeds:
            if args.again or seed not in results_of(task).get(trainer, {}):
                line = json.dumps(train(args.data, task, trainer, seed))
                print(line, flush=True)
                with RUNS.open("a") as file:
                    file.write(line + "\n")
    record(__file__, [figure for task in TASKS for figure in figures(task)])


if __name__ == "__main__":
    main()
