"""What `delay` costs in learning.

    python -m benchmarks.elasticity.delay FOLDER DATA [--parts adamw-trec calibrated-e2e ...] [--steps N] [options]

- `adamw-TASK`, `calibrated-TASK`: a recipe at its default rate, with five seeds. DATA is the folder of data sets.
  `trec` and `sst2` train MiniLM with a new head, at the default batch. `e2e` trains DistilGPT2, at a quarter of the
  default batch to save time. A step of AdamW is one pass. All but AdamW on MiniLM compute in bfloat16, as GPUs do.
- `e2e`: `adamw` on E2E with SmolLM2, in steps of 4 rows, with one seed.

Runs with and without a delay read the same examples with the same keys, and are evaluated once, at their end. Each
takes one core and no Ray. FOLDER remembers it, so it is not repeated, and commands that run side by side share the
work. The figures compare all runs that FOLDER has.

The short run of SmolLM2 is `--parts e2e --steps 96 --dtype bfloat16`.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import math
import os
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch

from benchmarks.support import learning_tasks
from benchmarks.support.common import ALL_HELD_OUT
from benchmarks.support.figures import Figure, current_origin, record
from tests.support.local_run import LocalRun
from zoray.ledger.evaluation import Evaluation
from zoray.run_file.load import RunFile
from zoray.schema import RunConfig

_MINILM = ["model=sentence-transformers/all-MiniLM-L6-v2", "task.kind=classification"]
_TASKS = {
    "trec": [*_MINILM, ALL_HELD_OUT],
    "sst2": [*_MINILM, "task.text_column=sentence"],
    "e2e": ["model=distilbert/distilgpt2", "task.kind=causal_lm", "task.prompt={facts}\nText:"],
}
_ADAMW = ["optimizer=adamw", "per_pass_batch_size=16"]
_CALIBRATED = ["trainable=calibrated", "directions_per_pass=8"]


class Part(NamedTuple):
    """The defaults of the options for one kind of run, and the keys of its recipe."""

    recipe: Sequence[str] = ()
    dtype: str = "float32"
    steps: int = 300
    held_out: int = 200
    seeds: int = 5


PARTS = {
    "adamw-trec": Part(_ADAMW, held_out=500),
    "adamw-sst2": Part(_ADAMW, held_out=872),
    "adamw-e2e": Part(["optimizer=adamw", "batch_size=4", "per_pass_batch_size=4"], "bfloat16"),
    "calibrated-trec": Part(_CALIBRATED, "bfloat16", held_out=500),
    "calibrated-sst2": Part(_CALIBRATED, "bfloat16", held_out=872),
    "calibrated-e2e": Part([*_CALIBRATED, "directions=16"], "bfloat16"),
    "e2e": Part(seeds=1),
}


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
        if recipe := PARTS[self.part].recipe:
            task = self.part.partition("-")[2]
            files = (data / task).resolve()
            keys += [f"task.train={files / 'train.jsonl'}", f"task.eval={files / 'validation.jsonl'}"]
            return RunFile(None, [*_TASKS[task], *recipe, *keys]).complete()
        return learning_tasks.configure(
            data, "e2e", ["optimizer=adamw", "batch_size=4", "per_pass_batch_size=4", *keys]
        )


def train(run: Run, folder: Path, data: Path) -> dict[str, Any]:
    """Return the held-out loss of each batch and of all, and the training loss of each step."""
    origin = current_origin()
    started = time.process_time()
    # A head's probe and a calibration depend neither on the delay nor on the steps.
    start = folder / f"{run.part}-{run.dtype}-{run.seed}.start"
    local = LocalRun(run.config(data), trainable_file=start.read_bytes() if start.exists() else None)
    if local.trainable_file:
        write_whole(start, local.trainable_file)
    losses = []
    for commit in local.steps():
        losses.append(commit.loss)
        if len(losses) % 50 == 0:
            print(f"{run}: loss {fmean(losses[-50:]):.4f} up to step {len(losses)}", flush=True)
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
            write_whole(path, json.dumps(train(run, folder, data)).encode())


def write_whole(path: Path, content: bytes) -> None:
    """Write a file of which another process sees all or nothing."""
    draft = path.with_suffix(f".{os.getpid()}")
    draft.write_bytes(content)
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
        delayed, plain = (fmean(result["loss"] for result in side) for side in zip(*pairs, strict=True))
        gaps = [one["loss"] - other["loss"] for one, other in pairs]
        of_batches = [one - other for one, other in zip(*(result["batches"] for result in pairs[0]), strict=True)]
        samples = gaps if len(pairs) > 1 else of_batches  # with one seed, only the held-out batches tell an error
        error = stdev(samples) / math.sqrt(len(samples)) if len(samples) > 1 else math.nan
        accuracy, baseline_accuracy = (
            fmean(result["accuracy"] for result in side) if run.part.endswith(("trec", "sst2")) else None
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
    parser.add_argument("--parts", nargs="*", choices=PARTS, default=list(PARTS), help="none only records the figures")
    parser.add_argument("--delays", nargs="+", type=int, choices=(0, 1, 2), default=[0, 1])
    parser.add_argument("--seeds", nargs="+", type=int)
    parser.add_argument("--steps", type=int)
    parser.add_argument("--held-out", type=int, help="number of held-out rows")
    parser.add_argument("--dtype", choices=("float32", "bfloat16"))
    parser.add_argument("--print", action="store_true", help="print the figures, and leave RESULTS.md as it is")
    args = parser.parse_args()
    torch.set_num_threads(1)
    args.folder.mkdir(parents=True, exist_ok=True)
    for name in args.parts:
        part = PARTS[name]
        for seed, delay in product(args.seeds or range(part.seeds), args.delays):
            sizes = args.steps or part.steps, args.held_out or part.held_out
            train_once(Run(name, args.dtype or part.dtype, *sizes, delay, seed), args.folder, args.data)
    record(__file__, figures(args.folder), is_trial=args.print or args.held_out is not None)


if __name__ == "__main__":
    main()
