"""What `delay` costs in learning.

    python -m benchmarks.elasticity.delay FOLDER DATA [--parts e2e reward sst2 trec] [options]

- `e2e`: `adamw` on E2E, 300 steps of 4 rows. DATA is the folder of data sets.
- `reward`: the job of `make quickstart-reward` on one replica, with three seeds.
  Run configs/quickstart/prepare.py first.
- `sst2`, `trec`: SPSA with `trainable: calibrated` at its defaults, on DistilGPT2 with label words, and with three
  seeds. SST-2 has 120 steps, which read its rows about once. TREC has 30 steps.

Runs with and without a delay read the same examples with the same keys, and are evaluated once, at their end. Each
takes one core and no Ray. FOLDER remembers it, so it is not repeated, and commands that run side by side share the
work. The figures compare all runs that FOLDER has.

The short run is `--parts e2e --steps 96 --dtype bfloat16`. Its gap seems due to its length and not to its dtype: from
step 48 to 96, a delay raises the training loss by 0.018 in float32, and by 0.022 in bfloat16.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import math
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch

from benchmarks.spsa.zeroth_order import TASKS
from benchmarks.support import learning_tasks
from benchmarks.support.common import MODEL, ROOT
from benchmarks.support.figures import Figure, current_origin, record
from tests.support.local_run import LocalRun
from zoray._core.config.load import RunFile, load
from zoray._core.evaluation import Evaluation
from zoray._core.schema import RunConfig

STEPS = {"e2e": 300, "reward": 36, "sst2": 120, "trec": 30}
SEEDS = {"e2e": [0], "reward": [0, 1, 2], "sst2": [0, 1, 2], "trec": [0, 1, 2]}
CALIBRATED = ("sst2", "trec")
_SMALL_MODEL = "distilbert/distilgpt2"


class Run(NamedTuple):
    """What sets a run apart from the others."""

    part: str
    dtype: str
    steps: int
    held_out: int
    delay: int
    seed: int

    def config(self, data: Path) -> RunConfig:
        """Return its configuration."""
        keys = [f"dtype={self.dtype}", f"max_steps={self.steps}", f"max_eval_samples={self.held_out}"]
        keys += [f"delay={self.delay}", f"seed={self.seed}"]
        if self.part in CALIBRATED:
            files = (data / self.part).resolve()
            keys += [f"task.train={files / 'train.jsonl'}", f"task.eval={files / 'validation.jsonl'}"]
            keys += [f"model={_SMALL_MODEL}", "trainable=calibrated"]
            return RunFile(None, [*TASKS[self.part].keys, *keys]).complete()
        keys.append("per_pass_batch_size=4")
        if self.part == "e2e":
            return learning_tasks.configure(data, "e2e", ["optimizer=adamw", "batch_size=4", *keys])
        return load(ROOT / "configs" / "quickstart" / "one-word.yaml", [f"model={MODEL}", *keys])


def train(run: Run, data: Path) -> dict[str, Any]:
    """Return the held-out loss of each batch and of all, and the training loss of each step."""
    origin = current_origin()
    started = time.process_time()
    local = LocalRun(run.config(data))
    losses = []
    for commit in local.steps():
        losses.append(commit.loss)
        if len(losses) % 10 == 0:
            print(f"{run}: loss {fmean(losses[-10:]):.4f} up to step {len(losses)}", flush=True)
    batches = map(local.batches.of_evaluation, range(local.task.eval_batches))
    result = Evaluation.total(map(local.worker.evaluate, batches))
    seconds = time.process_time() - started
    print(f"{run}: held-out {result.text(local.config.task.metric)}, after {seconds:.0f} s of CPU", flush=True)
    held_out = {"loss": result.loss, "accuracy": result.accuracy, "batches": result.part_losses}
    return {"run": run, **held_out, "training": losses, "origin": origin}


def train_once(run: Run, folder: Path, data: Path) -> None:
    """Train and store a run, unless the folder has it or another process is at it."""
    path = folder / f"{'-'.join(map(str, run))}.json"
    with path.with_suffix(".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        if not path.exists():
            draft = path.with_suffix(".draft")
            draft.write_text(json.dumps(train(run, data)))
            draft.rename(path)


def figures(folder: Path) -> Iterator[Figure]:
    """Compare each kind of delayed run with those of the same seeds without a delay."""
    stored = [json.loads(path.read_text()) for path in sorted(folder.glob("*.json"))]
    results = {Run(*result["run"]): result for result in stored}
    pairs_of = defaultdict(list)
    for run, result in results.items():
        if run.delay and run._replace(delay=0) in results:
            pairs_of[run._replace(seed=0)].append((result, results[run._replace(delay=0)]))
    for run, pairs in pairs_of.items():
        sign = -1 if run.part == "reward" else 1
        delayed, plain = (fmean(sign * result["loss"] for result in side) for side in zip(*pairs, strict=True))
        gaps = [one["loss"] - other["loss"] for one, other in pairs]
        of_batches = [one - other for one, other in zip(*(result["batches"] for result in pairs[0]), strict=True)]
        samples = gaps if len(pairs) > 1 else of_batches  # with one seed, only the held-out batches tell an error
        error = stdev(samples) / math.sqrt(len(samples)) if len(samples) > 1 else math.nan
        accuracy, baseline_accuracy = (
            fmean(result["accuracy"] for result in side) if run.part in CALIBRATED else None
            for side in zip(*pairs, strict=True)
        )
        yield Figure(
            f"{run.part}-{run.steps}-{run.dtype}-delay-{run.delay}",
            pairs[0][0]["origin"],
            ours=delayed,
            baseline=plain,
            error=error,
            seeds=len(pairs),
            accuracy=accuracy,
            baseline_accuracy=baseline_accuracy,
        )


def main() -> None:
    """Train what is missing, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="*", choices=STEPS, default=list(STEPS), help="none only records the figures")
    parser.add_argument("--delays", nargs="+", type=int, choices=(0, 1, 2), default=[0, 1])
    parser.add_argument("--seeds", nargs="+", type=int, help=f"default: {SEEDS}")
    parser.add_argument("--steps", type=int, help=f"default: {STEPS}")
    parser.add_argument("--held-out", type=int, default=200, help="number of held-out rows")
    parser.add_argument("--dtype", choices=("float32", "bfloat16"), default="float32")
    parser.add_argument("--print", action="store_true", help="print the figures, and leave RESULTS.md as it is")
    args = parser.parse_args()
    torch.set_num_threads(1)
    args.folder.mkdir(parents=True, exist_ok=True)
    for part in args.parts:
        for seed in args.seeds or SEEDS[part]:
            for delay in args.delays:
                run = Run(part, args.dtype, args.steps or STEPS[part], args.held_out, delay, seed)
                train_once(run, args.folder, args.data)
    record(__file__, figures(args.folder), is_trial=args.print or args.held_out != parser.get_default("held_out"))


if __name__ == "__main__":
    main()
