"""What the default size of a pass costs one device: python -m benchmarks.speed.pass_size DATA [--parts ...].

The baseline is the largest default: 4 examples on CPUs, 8 on GPUs, and 8 directions. Both sides do the work of one such
pass, in turn, on one thread. The figures are CPU time, and the first round is not counted.

- `adamw`: GSM8K's answers, packed into rows of 576 tokens, where a smaller pass begins. Longer rows lose less.
- `calibrated`: the passes that it has on ZeRO-3 shards, on resident weights, so without the time of a gather.
- `gpus`: no GPU is used. It is the worst of all lengths of a row, by the estimate of `host_time`. That is finer than
  the one which chooses the size.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import torch

from benchmarks.speed import host_time
from benchmarks.spsa.calibrated import on_first_rows
from benchmarks.support.common import MODEL, ROOT, cpu_seconds, sized
from benchmarks.support.figures import Figure, paired, record
from tests.support.large_model import write_llama_8b
from tests.support.local_run import LocalRun
from zoray.run_file.load import RunFile
from zoray.schema import RunConfig
from zoray.schema.pass_size import PASS_SIZE_KEYS, PASS_TOKENS
from zoray.step.loading.load import make_batches
from zoray.step.recipe import make_recipe
from zoray.step.step import Worker

ROUNDS = sized(5, 1)
LENGTH = sized(576, 16)
ZERO3 = "memory={kind: zero3, shards: 2}"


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
        configure = partial(on_first_rows, data, folder, task, 256, *keys)
        size = configure(ZERO3).directions_per_pass
        yield compare(f"calibrated-{task}", configure(), size)


def gpus(data: Path, folder: Path) -> Iterator[Figure]:
    """Yield the largest cost for each GPU and model, and that at GSM8K's length."""
    counts = json.loads((ROOT / "benchmarks/speed/figures/host_time.json").read_text())["adamw"]["values"]
    launches = counts["kernels"] * host_time.SMALLEST_KERNEL / host_time.LAYERS
    launching = 5 * host_time.HOST_FORWARD / host_time.LAYERS

    def example_seconds(shape: host_time.Shape, gpu: str, length: int, size: int) -> float:
        computing = 2 * host_time.gpu_seconds(shape, gpu, size * length, size * length // 2, shape.layers)
        return max(computing + launches * shape.layers, launching * shape.layers) / size

    for gpu, (name, shape) in product(host_time.GPUS, host_time.SHAPES.items()):
        sizes = {"num_hidden_layers": shape.layers, "hidden_size": shape.hidden, "intermediate_size": shape.inner}
        sizes |= {"num_attention_heads": shape.hidden // shape.keys, "num_key_value_heads": 1}
        keys = [f"model={write_llama_8b(folder, vocab_size=shape.vocabulary, **sizes)}", "task.kind=causal_lm"]
        keys += [f"task.train={data / 'gsm8k' / 'train.jsonl'}", "task.text_column=answer", "task.max_length=4096"]
        run_file = RunFile(None, [*keys, "max_steps=1", "gpus_per_replica=1", f"accelerator_type={gpu}"])
        config = run_file.complete()
        costs = {}
        for length in range(16, sized(2049, 161), 8):
            size = replace(run_file.default_pass, tokens={1: length}).size_on(config, [gpu])
            usual = next(rows for rows in (8, 4, 2, 1) if rows * length <= PASS_TOKENS)
            costs[length] = example_seconds(shape, gpu, length, size) / example_seconds(shape, gpu, length, usual)
        yield Figure(f"{gpu}-{name}", worst=max(costs.values()), gsm8k=costs[160])


def main() -> None:
    """Measure the parts, and record each."""
    parts = {part.__name__: part for part in (adamw, calibrated, gpus)}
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
