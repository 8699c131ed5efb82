"""What a step of `estimator: backprop` costs a replica.

    python -m benchmarks.speed.backprop DATA [--parts time memory]

DATA is the folder of data sets. The baseline is LoRA by `peft` with AdamW and the checkpointing of `transformers`,
on the same examples in the same micro-batches. A step of Zoray includes the coordinator's arithmetic and the update.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import multiprocessing
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.common import cpu_seconds, peak_memory, reset_peak_memory
from benchmarks.support.figures import Figure, compared, paired, record
from benchmarks.support.learning_tasks import LORA, configure, lora_steps
from tests.support.local_run import LocalRun

PAIRS = {"trec": 5, "e2e": 3}
"""Steps that are timed, after one that is not."""

TOP_BLOCKS = [
    ["backprop_blocks=20"],
    ["backprop_blocks=10"],
    ["backprop_blocks=5"],
    ["backprop_blocks=10", "lower_blocks=spsa"],
]


def steps_of(data: Path, task: str, trainer: str, keys: list[str], batch_size: int = 16) -> Iterator[Any]:
    """Load a trainer: "backprop", "lora" or "inference". The iterator takes a step with each `next`."""
    torch.set_num_threads(1)
    if trainer == "lora":
        run = LocalRun(configure(data, task, [LORA, *keys]))
        run.model.gradient_checkpointing_enable({"use_reentrant": False})
        return lora_steps(run.config, run.model.train(), run.task, 3e-3, batch_size)
    run = LocalRun(
        configure(data, task, ["estimator=backprop", "gradient_checkpointing=true", f"batch_size={batch_size}", *keys])
    )
    return run.steps() if trainer == "backprop" else inference(run)


def inference(run: LocalRun) -> Iterator[None]:
    """Predict the next token of the rows of each pass."""
    for step in range(run.config.max_steps):
        for part in range(len(run.config.passes)):
            (batch,) = run.batches.of_pass(step, part)
            with torch.no_grad():
                run.model(batch["input_ids"], attention_mask=batch["attention_mask"], logits_to_keep=1)
        yield


def time_figure(data: Path, task: str) -> Figure:
    """Time steps of both trainers alternately."""
    ours = steps_of(data, task, "backprop", [])
    lora = steps_of(data, task, "lora", [])
    next(ours)
    next(lora)
    pairs = [(cpu_seconds(ours.__next__), cpu_seconds(lora.__next__)) for _ in range(PAIRS[task])]
    return Figure(f"time-{task}", **paired(*zip(*pairs, strict=True)))


def peak(data: Path, trainer: str, keys: list[str]) -> float:
    """The largest resident MiB of this process in two steps of one pass each, after it has loaded the model."""
    steps = steps_of(data, "e2e", trainer, ["max_steps=2", *keys], batch_size=4)
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # what loading has freed would otherwise hide activations
    reset_peak_memory()
    list(steps)
    return peak_memory()


def memory_figures(data: Path) -> Iterator[Figure]:
    """Each trainer in a new process."""

    def measure(trainer: str, keys: list[str]) -> float:
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            return pool.apply(peak, (data, trainer, keys))

    yield Figure(
        "memory",
        **compared(measure("backprop", []), measure("lora", [])),
        inference=measure("inference", []),
        top_blocks=[measure("backprop", keys) for keys in TOP_BLOCKS],
    )


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="*", choices=["time", "memory"], default=["time", "memory"])
    parser.add_argument("--tasks", nargs="*", choices=PAIRS, default=list(PAIRS), help="those that are timed")
    args = parser.parse_args()
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")  # as `zoray train` does; for all sides
    if "time" in args.parts:
        record(__file__, [time_figure(args.data, task) for task in args.tasks])
    if "memory" in args.parts:
        record(__file__, memory_figures(args.data))


if __name__ == "__main__":
    main()
