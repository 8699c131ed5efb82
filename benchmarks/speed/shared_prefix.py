"""What computing a shared prefix once saves, and what it costs rows that share nothing.

    python -m benchmarks.speed.shared_prefix [PART ...]

A step has 8 rows of 450 tokens from Python's own manual, of which the last 25 are trained. They share their first 400
tokens, or none. Both sides take their steps in turn on all cores, and the first step is not counted.

- trl: AdamW beside TRL, as in `real_length`. The rows have one length, so TRL spends nothing on padding. Zoray runs
  them in one pass, and also in its default passes of four rows.
- unshared: a pass on rows that share nothing, beside the same pass of a run that never looks for a prefix.
- calibrated: likewise, a pass of SPSA on two rows that share their prefix.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks.support.common import MODEL
from benchmarks.support.figures import Figure, compared, paired, record
from benchmarks.support.long_work import passages
from benchmarks.support.stepper import stepper
from tests.support.local_run import LocalRun
from zoray.run_file.load import dump, load
from zoray.step.recipe import make_recipe
from zoray.step.step import Worker
from zoray.system.cpus import physical_cores

ADAMW = ("optimizer=adamw", "learning_rate=1e-5", "batch_size=8")
ONE_PASS = (*ADAMW, "per_pass_batch_size=8")


def write_run(folder: Path, is_shared: bool, keys: Sequence[str]) -> Path:
    """Write 16 rows and their run file, and return the run file."""
    long = passages(MODEL, 400)
    prefix = next(long)
    short = passages(MODEL, 25)
    prompts = [(prefix if is_shared else next(long)) + next(short) for _ in range(16)]
    data = folder / "rows.jsonl"
    data.write_text("".join(json.dumps({"prompt": prompt, "completion": next(short)}) + "\n" for prompt in prompts))
    usual = [f"model={MODEL}", f"task.train={data}", "task.max_length=512", "max_steps=8", "replicas=1"]
    template = Path(__file__).parents[1] / "support" / "learning.yaml"
    run_file = folder / "run.yaml"
    run_file.write_text(dump(load(template, [*usual, f"threads_per_replica={physical_cores()}", *keys])))
    return run_file


def beside_trl(folder: Path) -> list[Figure]:
    """Compare the time and the peak memory of steps."""
    with stepper(write_run(folder, True, ADAMW)) as in_four:
        run_file = write_run(folder, True, ONE_PASS)
        with stepper(run_file) as in_one, stepper(run_file, trl_settings={}) as of_trl:
            _, *steps = [(in_one(), in_four(), of_trl()) for _ in range(3)]
    *ours, theirs = zip(*steps, strict=True)
    figures = []
    for name, side in zip(("one", "four"), ours, strict=True):
        figures.append(Figure(f"{name}-time", **paired(*([step.seconds for step in one] for one in (side, theirs)))))
        figures.append(Figure(f"{name}-memory", **compared(side[-1].peak / 2**20, theirs[-1].peak / 2**20)))
    return figures


def beside_separate_rows(name: str, run_file: Path, pairs: int) -> list[Figure]:
    """Compare passes with those of a run whose header has no `prefix_tree`. The two take turns at being first."""
    config = load(run_file)
    torch.set_num_threads(config.threads_per_replica)
    run = LocalRun(config)
    header = run.header.copy()
    del header["prefix_tree"]
    workers = [run.worker, Worker(make_recipe(config).for_ledger(header), run.replica, run.batches)]
    seconds: list[list[float]] = [[], []]
    for step in range(1 + pairs):
        for side in (step % 2, 1 - step % 2):
            started = time.perf_counter()
            workers[side].run_pass(step, 0)
            seconds[side].append(time.perf_counter() - started)
    return [Figure(name, **paired(seconds[0][1:], seconds[1][1:]))]


def main() -> None:
    """Measure, and record the figures."""
    calibrated = ["trainable={calibrated: {examples: 4}}", "per_direction_batch_size=2"]
    parts = {
        "trl": beside_trl,
        "unshared": lambda folder: beside_separate_rows("unshared", write_run(folder, False, ADAMW), 8),
        "calibrated": lambda folder: beside_separate_rows("calibrated", write_run(folder, True, calibrated), 2),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(parts))
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")  # as `zoray train` does
    for name in parser.parse_args().parts:
        with TemporaryDirectory() as folder:
            record(__file__, parts[name](Path(folder)))


if __name__ == "__main__":
    main()
