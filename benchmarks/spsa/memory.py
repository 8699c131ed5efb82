"""Peak memory of an SPSA replica beside inference.

    python -m benchmarks.spsa.memory DATA [options]

DATA is the folder of data sets; the task is SST-2. Each figure is the peak resident size of a new process after it
has loaded the model. A replica prepares what it trains, runs its self-check and takes two steps. Inference predicts the
next token of 128 of the task's prompts, 16 rows at a time like the replica. Neither process has Ray.

The peak of `subspace` includes the backward pass for its bases.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
from pathlib import Path

import torch

from benchmarks.support.common import MODEL, SUPPORT, peak_memory, reset_peak_memory
from benchmarks.support.figures import Figure, paired, record
from tests.support.local_run import LocalRun
from zoray.data.examples import sample_ids
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task

STEPS = 2
TRAINABLES = {"full": ["method=curvature"], "head": ["task.examples=4"], "subspace": []}


def peak(data: Path, trainable: str, train: bool) -> float:
    """Peak MiB of this process while it trains, or else while it runs inference."""
    torch.set_num_threads(1)
    keys = [f"model={MODEL}", "task.template=sst2", f"task.train={data.resolve() / 'sst2' / 'train.jsonl'}"]
    keys += [f"trainable={trainable}", *TRAINABLES[trainable], f"max_steps={STEPS}"]
    config = load(SUPPORT / "learning.yaml", keys)
    task = load_task(config, load_tokenizer(config))
    model = load_model(config)
    reset_peak_memory()
    if train:
        list(LocalRun(config, task, model).steps())
        return peak_memory()
    for step in range(STEPS):
        examples = task.longest_first(sample_ids(config.seed, task.train_size, step, 64))
        for ids in examples.reshape(-1, 8):
            batch = task.batch([*ids, *ids])
            with torch.no_grad():
                model(batch["input_ids"], attention_mask=batch["attention_mask"], logits_to_keep=1)
    return peak_memory()


def peak_of_new_process(data: Path, trainable: str, train: bool) -> float:
    """`peak` in a new process."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(peak, (data, trainable, train))


def compare(data: Path, trainable: str, rounds: int) -> Figure:
    """Training beside inference."""
    training = [peak_of_new_process(data, trainable, train=True) for _ in range(rounds)]
    inference = [peak_of_new_process(data, trainable, train=False) for _ in range(rounds)]
    return Figure(trainable, **paired(training, inference))


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--trainable", nargs="*", choices=TRAINABLES, default=list(TRAINABLES))
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")  # as `zoray train` does; for both sides
    record(__file__, [compare(args.data, trainable, args.rounds) for trainable in args.trainable])


if __name__ == "__main__":
    main()
