"""What Zoray learns, beside `peft` LoRA with torch's AdamW: python -m benchmarks.learning DATA [options].

DATA has a folder for each task, with train.jsonl and validation.jsonl; docs/learning.md names their columns. Each run
adds a line to benchmarks/learning.jsonl when it ends, and is not repeated without --again. So the command can be
stopped and started again, also several times at once for different tasks. The section `learning` of RESULTS.md is made
of the latest line of each task, trainer and seed.

A trainer is `peft at RATE` or one of Zoray's, which may be followed by ` at RATE` too. The baseline of a task is `peft`
at its best rate. Models are in bfloat16, as on GPUs, except the largest: that is slow on most CPUs.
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

from benchmarks.common import Row, commit, cpu_name, write_section
from benchmarks.learning_tasks import LORA, TASKS, batch_size_of, configure, lora_steps, unrelated_loss
from tests.support.local_run import LocalRun

RUNS = Path(__file__).with_name("learning.jsonl")

BASELINE = "peft"
DEFAULT = "adamw"
RANK_8 = "adamw, r = 8"

TRAINERS = {
    BASELINE: [LORA],
    DEFAULT: ["optimizer=adamw"],
    RANK_8: ["optimizer=adamw", LORA],
    "adamw, r = 1": ["optimizer=adamw", "trainable.lora.r=1"],
    "muon": ["estimator=backprop"],
}
"""Each trainer's run has these keys."""

MAX_LOSS_GAP = {DEFAULT: 0.02, RANK_8: 0.01}
MAX_GAP_ON_GPT2 = 0.03
MAX_UNRELATED_GAP = 0.02
MAX_ACCURACY_GAP = 0.01

Result = dict[str, Any]
"""A line of learning.jsonl."""


def start(data: Path, task: str, trainer: str, seed: int) -> tuple[LocalRun, Iterator[Any]]:
    """Return a run at step 0, and an iterator that takes its steps."""
    batch_size = batch_size_of(task)
    name, _, rate = trainer.partition(" at ")
    dtype = "float32" if task == "e2e-1.7b" else "bfloat16"
    keys = [f"seed={seed}", f"dtype={dtype}", *TRAINERS[name], f"learning_rate={rate or 'null'}"]
    if name == BASELINE:
        run = LocalRun(configure(data, task, keys))
        return run, lora_steps(run.config, run.model, run.task, float(rate), batch_size, packed=True)
    run = LocalRun(configure(data, task, [*keys, f"batch_size={batch_size}"]))
    return run, run.steps()


def train(data: Path, task: str, trainer: str, seed: int) -> Result:
    """Train on one thread, and evaluate."""
    torch.set_num_threads(1)
    measured_at = commit()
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
        "accuracy": round(evaluation.accuracy, 4),
        "unrelated": round(unrelated_loss(data, run.model, run.task.tokenizer), 4) if forgets else None,
        "rate": run.config.peak_rate,
        "bytes": len(last.encode()) if last else None,
        "examples": evaluation.count,
        "minutes": round(minutes, 1),
        "cpu": cpu_name(),
        "commit": measured_at,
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


def gap_of(task: str, trainer: str, metric: str) -> float:
    """Return the mean difference from the baseline, over the seeds that both have."""
    results = results_of(task)
    ours = results[trainer]
    baseline = results[baselines_of(task)[0]]
    return round(mean(ours[seed][metric] - baseline[seed][metric] for seed in ours.keys() & baseline.keys()), 6)


def describe(results: dict[int, Result], metric: str) -> str:
    """Return the mean of a metric, and its value for each seed if there are several."""
    form = ".1%" if metric == "accuracy" else ".3f"
    values = [results[seed][metric] for seed in sorted(results)]
    by_seed = f" ({', '.join(format(value, form) for value in values)})" if len(values) > 1 else ""
    return f"{mean(values):{form}}{by_seed}"


def table_rows(task: str) -> Iterator[Row]:
    """Yield the baseline at each rate, then each of Zoray's trainers with its gap to the best of these."""
    results = results_of(task)
    metric = metric_of(task)
    baselines = baselines_of(task)
    tried = [describe(results[name], metric) + name.removeprefix(BASELINE) for name in baselines]
    yield Row(f"{task}: peft, r = 8", "; ".join([f"{metric} **{tried[0]}**", *tried[1:]]), "", None)
    for trainer in (name for name in results if name not in baselines):
        gap = gap_of(task, trainer, metric)
        first = results[trainer][0]
        text = f"{metric} **{describe(results[trainer], metric)}** at {first['rate']:g}; "
        text += f"{100 * gap:+.1f} points" if metric == "accuracy" else f"{gap:+.3f}"
        name = trainer.partition(" at ")[0]
        text += f"; {first['bytes'] / 1000:.0f} KB a step; commit {first['commit']}"
        yield Row(f"{task}: {name}", text, *verdict(task, trainer, gap))
        if name == RANK_8 or task == "e2e-300":
            gap = gap_of(task, trainer, "unrelated")
            text = f"loss {describe(results[trainer], 'unrelated')}; {gap:+.3f}"
            target = (f"≤ +{MAX_UNRELATED_GAP}", gap <= MAX_UNRELATED_GAP) if name == RANK_8 else ("", None)
            yield Row(f"{task}: {name}, on unrelated text", text, *target)


def verdict(task: str, trainer: str, gap: float) -> tuple[str, bool | None]:
    """Return the target for the gap to the baseline, and whether it is met."""
    name = RANK_8 if trainer.startswith(RANK_8) else trainer
    if name not in MAX_LOSS_GAP:
        return "", None
    if metric_of(task) == "accuracy":
        return "≥ -1 point", gap >= -MAX_ACCURACY_GAP
    if task == "e2e-1000":
        earlier = gap_of("e2e-300", trainer, "loss")
        return "≤ the gap after 300 steps", gap <= earlier
    limit = MAX_GAP_ON_GPT2 if task == "e2e-gpt2" else MAX_LOSS_GAP[name]
    return f"≤ +{limit}", gap <= limit


def main() -> None:
    """Make the runs that are missing, and write the section `learning` of RESULTS.md."""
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
    rows = [row for task in TASKS if baselines_of(task) for row in table_rows(task)]
    write_section("learning", "Learning", "python -m benchmarks.learning DATA", rows, options=False)


if __name__ == "__main__":
    main()
