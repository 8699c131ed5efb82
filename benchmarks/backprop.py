"""What a step of `estimator: backprop` costs a replica: python -m benchmarks.backprop DATA [--parts time memory].

DATA is that of benchmarks.learning. The baseline is LoRA by `peft` with AdamW and the checkpointing of `transformers`,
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

from benchmarks.common import Ratio, Row, cpu_seconds, peak_memory, reset_peak_memory, write_section
from benchmarks.learning_tasks import LORA, configure, lora_steps
from tests.support.local_run import LocalRun

PAIRS = {"trec": 5, "e2e": 3}
"""Steps that are timed, after one that is not."""

TOP_BLOCKS = [
    ["backprop_blocks=20"],
    ["backprop_blocks=10"],
    ["backprop_blocks=5"],
    ["backprop_blocks=10", "lower_blocks=spsa"],
]

MEMORY_TARGETS = {"lora": ("LoRA's", 1.0), "inference": ("inference of the same rows", 1.25)}
"""For each baseline: its name in the table, and the highest ratio that meets the target."""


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


def time_row(data: Path, task: str) -> Row:
    """Time steps of both trainers alternately."""
    ours = steps_of(data, task, "backprop", [])
    lora = steps_of(data, task, "lora", [])
    next(ours)
    next(lora)
    ratio = Ratio([], [])
    for _ in range(PAIRS[task]):
        ratio.a.append(cpu_seconds(ours.__next__))
        ratio.b.append(cpu_seconds(lora.__next__))
    return Row(f"{task}: CPU time of a step / LoRA's", str(ratio), "≤ 1.0", ratio.median <= 1)


def peak(data: Path, trainer: str, keys: list[str]) -> float:
    """The largest resident MiB of this process in two steps of one pass each, after it has loaded the model."""
    steps = steps_of(data, "e2e", trainer, ["max_steps=2", *keys], batch_size=4)
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # what loading has freed would otherwise hide activations
    reset_peak_memory()
    list(steps)
    return peak_memory()


def memory_rows(data: Path) -> Iterator[Row]:
    """Each trainer in a new process."""

    def measure(trainer: str, keys: list[str]) -> float:
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            return pool.apply(peak, (data, trainer, keys))

    ours = measure("backprop", [])
    baselines = {name: measure(name, []) for name in MEMORY_TARGETS}
    for name, (title, limit) in MEMORY_TARGETS.items():
        text = f"{ours / baselines[name]:.3f}; {ours:,.0f} MiB / {baselines[name]:,.0f} MiB"
        yield Row(f"e2e: peak memory / {title}", text, f"≤ {limit}", ours <= limit * baselines[name])
    for keys in TOP_BLOCKS:
        size = measure("backprop", keys)
        text = f"{size / baselines['inference']:.3f}; {size:,.0f} MiB"
        yield Row(f"e2e: peak memory with `{' '.join(keys)}` / inference", text, "reported", None)


def main() -> None:
    """Write the section `backprop` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="*", choices=["time", "memory"], default=["time", "memory"])
    parser.add_argument("--tasks", nargs="*", choices=PAIRS, default=list(PAIRS), help="those that are timed")
    args = parser.parse_args()
    os.environ.setdefault("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")  # as `zoray train` does; for all sides
    rows: list[Row] = []
    if "time" in args.parts:
        rows += [time_row(args.data, task) for task in args.tasks]
    if "memory" in args.parts:
        rows += memory_rows(args.data)
    write_section(
        "backprop", "Sketches on a replica, with checkpointing", "python -m benchmarks.backprop DATA", rows, add=True
    )


if __name__ == "__main__":
    main()
