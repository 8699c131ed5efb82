"""What the default size of a pass costs one device: python -m benchmarks.speed.pass_size DATA [--parts ...].

The baseline is the largest default: 4 examples, or 8 directions. Both sides do the work of one such
pass, in turn, on one thread. The figures are CPU time, and the first round is not counted.

- `adamw`: GSM8K's answers, packed into rows of 576 tokens, where a smaller pass begins. Longer rows lose less.
- `calibrated`: the passes with which a step has work for 16 processes, on resident weights.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import torch

from benchmarks.spsa.calibrated import on_first_rows
from benchmarks.support.common import MODEL, cpu_seconds, sized
from benchmarks.support.figures import Figure, paired, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import RunFile
from zoray.schema import RunConfig
from zoray.schema.pass_size import PASS_SIZE_KEYS
from zoray.step.loading.load import make_batches
from zoray.step.recipe import make_recipe
from zoray.step.step import Worker

ROUNDS = sized(5, 1)
LENGTH = sized(576, 16)
PROCESSES = 16


def compare(key: str, usual: RunConfig, size: int) -> Figure:
    """Time the first pass of a step beside the passes of this size that do its work."""
    run = LocalRun(usual)
    small = usual.model_copy(update={PASS_SIZE_KEYS[usual.estimator]: size})
    divided = Worker(make_recipe(small), run.replica, make_batches(small, run.task, run.model, "cpu"))
    divided.follow(run.header)

    def passes(worker: Worker, step: int) -> None:
        for part in range(usual.plan.pass_width // worker.recipe.plan.pass_width):
            worker.run_pass(step, part)

    rounds = []
    for step in range(1 + ROUNDS):
        order = (divided, run.worker) if step % 2 else (run.worker, divided)
        times = {worker: cpu_seconds(partial(passes, worker, step)) for worker in order}
        rounds.append((times[divided], times[run.worker]))
    ours, baseline = zip(*rounds[1:], strict=True)
    return Figure(key, **paired(ours, baseline), size=size)


def adamw(data: Path, folder: Path) -> Iterator[Figure]:
    """Yield the figure of rows that are just long enough for a smaller pass."""
    keys = [f"model={MODEL}", "task.kind=causal_lm", f"task.train={data / 'gsm8k' / 'train.jsonl'}", "max_steps=20"]
    default = RunFile(None, [*keys, "task.text_column=answer", f"task.max_length={LENGTH}"]).complete()
    yield compare("adamw", default.model_copy(update={"per_pass_batch_size": 4}), default.per_pass_batch_size)


def calibrated(data: Path, folder: Path) -> Iterator[Figure]:
    """Yield a figure for text and for labels, whose steps have fewer directions."""
    for task in ("e2e", "sst2"):
        keys = ["max_steps=20", "trainable.calibrated.examples=8"]
        config = on_first_rows(data, folder, task, 256, *keys)
        yield compare(f"calibrated-{task}", config, config.directions // PROCESSES)


def main() -> None:
    """Measure the parts, and record each."""
    parts = {part.__name__: part for part in (adamw, calibrated)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--trial", action="store_true", help="only print the figures")
    args = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        for name in args.parts:
            record(__file__, parts[name](args.data, Path(folder)), is_trial=args.trial)


if __name__ == "__main__":
    main()
