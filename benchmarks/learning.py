"""What `estimator: backprop` learns, beside LoRA with AdamW: python -m benchmarks.learning DATA [options].

DATA has a folder for each task, with train.jsonl and validation.jsonl; docs/learning.md names their columns. Each run
adds a line to benchmarks/learning.jsonl when it ends, and is not repeated without --again. So the command can be
stopped and started again, also several times at once for different tasks. The section `learning` of RESULTS.md is made
of the latest line of each task, trainer and seed.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

import torch

from benchmarks.common import Row, commit, cpu_name, write_section
from benchmarks.learning_tasks import LORA, TASKS, batch_size_of, configure, lora_steps, unrelated_loss
from benchmarks.local_run import LocalRun

RUNS = Path(__file__).with_name("learning.jsonl")

BASELINE = "LoRA with AdamW"
DEFAULT = "backprop, 64 KB"
LARGE = "backprop, 256 KB"

BACKPROP = {
    DEFAULT: [],
    LARGE: ["bytes_per_step=256000"],
    "backprop, 64 KB, rate 0.006": ["learning_rate=0.006"],
    "backprop, 64 KB, embeddings and norms too": ["trainable=.*"],
    "backprop, 64 KB, into a LoRA adapter": [LORA],
    **{f"backprop, 64 KB, top {count} blocks": [f"backprop_blocks={count}"] for count in (5, 10, 20)},
    "backprop, 64 KB, top 10 blocks, SPSA below": ["backprop_blocks=10", "lower_blocks=spsa"],
}
"""Keys of the runs with `estimator: backprop`."""

LORA_RATES = {BASELINE: 3e-3} | {f"peft at {rate:g}": rate for rate in (5e-4, 1e-3, 2e-3, 4e-3, 8e-3, 1.6e-2)}
TRAINERS = [*LORA_RATES, *BACKPROP]

SEEDS = {"trec": (0, 1, 2), "e2e": (0, 1, 2)}
"""Seeds of the runs that have a target. Other tasks have seed 0."""

MAX_LOSS_GAP = {DEFAULT: 0.04, LARGE: 0.02}
MAX_ACCURACY_GAP = 0.01

Result = dict[str, Any]
"""A line of learning.jsonl."""


def start(data: Path, task: str, trainer: str, seed: int) -> tuple[LocalRun, Iterator[Any]]:
    """A run at step 0, and an iterator that takes its steps."""
    batch_size = batch_size_of(task)
    if trainer in LORA_RATES:
        run = LocalRun(configure(data, task, [f"seed={seed}", "dtype=bfloat16", LORA]))
        return run, lora_steps(run.config, run.model, run.task, LORA_RATES[trainer], batch_size, packed=True)
    # Checkpointing changes no bit of a run, and LoRA has none here either.
    keys = [f"seed={seed}", "estimator=backprop", "gradient_checkpointing=false", f"batch_size={batch_size}"]
    run = LocalRun(configure(data, task, keys + BACKPROP[trainer]))
    return run, run.steps()


def train(data: Path, task: str, trainer: str, seed: int) -> Result:
    """Train on one thread, and evaluate."""
    torch.set_num_threads(1)
    measured_at = commit()
    run, steps = start(data, task, trainer, seed)
    started = time.process_time()
    for _ in steps:
        pass
    minutes = (time.process_time() - started) / 60
    evaluation = run.evaluate()
    return {
        "task": task,
        "trainer": trainer,
        "seed": seed,
        "loss": round(evaluation.loss, 4),
        "accuracy": round(evaluation.accuracy, 4),
        "unrelated": round(unrelated_loss(data, run.model, run.task.tokenizer), 4),
        "examples": evaluation.count,
        "minutes": round(minutes, 1),
        "cpu": cpu_name(),
        "commit": measured_at,
    }


def results_of(task: str, trainer: str) -> dict[int, Result]:
    """The latest result of each seed, in the order of the seeds."""
    results = [json.loads(line) for line in RUNS.read_text().splitlines()]
    latest = {result["seed"]: result for result in results if result["task"] == task and result["trainer"] == trainer}
    return dict(sorted(latest.items()))


def describe(results: list[Result], metric: str) -> str:
    """The mean of a metric, its value for each seed, and the mean CPU time."""
    form = ".1%" if metric == "accuracy" else ".3f"
    values = [result[metric] for result in results]
    text = f"{metric} **{mean(values):{form}}**"
    if len(values) > 1:
        text += f" ({', '.join(format(value, form) for value in values)})"
    if metric == "accuracy":
        text += f", loss {mean(result['loss'] for result in results):.3f}"
    return f"{text}; {mean(result['minutes'] for result in results):.1f} min"


def table_row(task: str, trainer: str) -> Row:
    """A trainer's results on a task, with the gap to the baseline's runs of the same seeds."""
    results = results_of(task, trainer)
    metric = "accuracy" if any(result["accuracy"] for result in results.values()) else "loss"
    baseline = results_of(task, BASELINE)
    gaps = [results[seed][metric] - baseline[seed][metric] for seed in results if seed in baseline]
    text = describe(list(results.values()), metric)
    target, met = "", None
    if trainer in MAX_LOSS_GAP and gaps:
        gap = round(mean(gaps), 6)
        text += f"; {100 * gap:+.1f} points" if metric == "accuracy" else f"; {gap:+.3f}"
        target, met = verdict(task, trainer, metric, gap)
    commits = dict.fromkeys(result["commit"] for result in results.values())
    return Row(f"{task}: {trainer}", f"{text}; commit {', '.join(commits)}", target, met)


def verdict(task: str, trainer: str, metric: str, gap: float) -> tuple[str, bool]:
    """The target for the gap to LoRA, and whether it is met."""
    if metric == "accuracy":
        return "≥ LoRA's less 1 point", gap >= -MAX_ACCURACY_GAP
    if task == "e2e-300":
        short_gap = results_of("e2e", trainer)[0]["loss"] - results_of("e2e", BASELINE)[0]["loss"]
        return f"≤ {short_gap:+.3f}, the gap after 30 steps", gap <= short_gap
    return f"≤ LoRA's + {MAX_LOSS_GAP[trainer]}", gap <= MAX_LOSS_GAP[trainer]


def main() -> None:
    """Make the runs that are missing, and write the section `learning` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="*", choices=TASKS, default=list(TASKS))
    parser.add_argument("--trainers", nargs="*", choices=TRAINERS, default=[BASELINE, DEFAULT])
    parser.add_argument("--seeds", nargs="*", type=int, help="default: 0 to 2 on trec and e2e, else 0")
    parser.add_argument("--again", action="store_true", help="also repeat runs that have a result")
    args = parser.parse_args()
    RUNS.touch()
    for task, trainer in product(args.tasks, args.trainers):
        for seed in args.seeds or SEEDS.get(task, (0,)):
            if args.again or seed not in results_of(task, trainer):
                line = json.dumps(train(args.data, task, trainer, seed))
                print(line, flush=True)
                with RUNS.open("a") as file:
                    file.write(line + "\n")
    rows = [table_row(task, trainer) for task, trainer in product(TASKS, TRAINERS) if results_of(task, trainer)]
    write_section("learning", "Learning", "python -m benchmarks.learning DATA", rows, options=False)


if __name__ == "__main__":
    main()
