"""The share of a step that `optimizer: adamw` takes.

    OMP_NUM_THREADS=1 python -m benchmarks.speed.optimizer_share DATA

That is the rounding of each pass, the coordinator's arithmetic and the replica's update. It is measured on this CPU,
and estimated for Llama-8B on an H100 as in benchmarks.support.roofline. DATA is the folder of data sets.
"""

from __future__ import annotations

import argparse
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.support.common import cpu_seconds, seconds
from benchmarks.support.fake_gpu import FakeGPU
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.learning_tasks import LORA, configure
from benchmarks.support.roofline import BACKWARD_PASSES, MODELS, estimate, run_backprop
from tests.support.local_run import LocalRun
from zoray import Commit, Replica
from zoray.ledger.commits import SLOPE_BLOCK
from zoray.spsa.directions import Layout, make_layout
from zoray.spsa.update.reference import Shard
from zoray.step.codecs.rounding import Rounding
from zoray.step.codecs.slopes import SlopeCodec
from zoray.step.optimizers.adamw import AdamW
from zoray.step.optimizers.moments import Moments
from zoray.step.recipe import plain_recipe
from zoray.step.records import EncodedGradient, Gradient, PassResult, Step
from zoray.step.step import Committer

STEPS = 2


def measured_figure(data: Path, name: str, keys: list[str]) -> Figure:
    """Time steps of 16 rows of E2E in one process, and the optimizer's calls within them."""
    spent = []

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            started = time.process_time()
            result = function(*arguments)
            spent.append(time.process_time() - started)
            return result

        return call

    steps = LocalRun(configure(data, "e2e", ["optimizer=adamw", f"max_steps={1 + STEPS}", *keys])).steps()
    next(steps)
    with ExitStack() as patches:
        for owner, name in ((SlopeCodec, "encode"), (Committer, "commit"), (Replica, "apply")):
            patches.enter_context(patch.object(owner, name, timed(getattr(owner, name))))
        whole = cpu_seconds(lambda: list(steps))
    return Figure(name, **compared(sum(spent) / STEPS, whole / STEPS))


def llama_adapter(rank: int) -> Layout:
    """Return the layout of LoRA on all linear layers of Llama-8B, in bfloat16."""
    shape = MODELS["Llama-8B"]
    hidden = shape["hidden_size"]
    keys = hidden * shape["num_key_value_heads"] // shape["num_attention_heads"]
    widths = ([hidden] * 9 + [keys] * 2 + [shape["intermediate_size"]] * 3) * shape["num_hidden_layers"]
    empty = partial(torch.empty, rank, dtype=torch.bfloat16, device="meta")
    return make_layout({str(number): empty(width) for number, width in enumerate(widths)})


def coordinator_step(layout: Layout) -> Callable[[], Commit]:
    """Return a function that makes a commit of random passes."""
    blocks = layout.numel // SLOPE_BLOCK
    slopes = EncodedGradient(
        1, bytes([80]) * blocks, np.random.default_rng(0).bytes(blocks * Rounding(AdamW().bits).block_bytes)
    )
    results = [PassResult((), 0.0, 1.0, sketches=slopes, gradient_rms=1.0)] * BACKWARD_PASSES
    header = {"sketches": [[spec.rows, spec.cols, 1.0] for spec in layout.specs]}
    committer = Committer(plain_recipe(AdamW(), BACKWARD_PASSES, 0).for_ledger(header))
    return lambda: committer.commit(Step(0, learning_rate=1e-4), results).commit


def gpu_seconds(layout: Layout, commit: Commit) -> float:
    """Estimate the optimizer's kernels and copies in a step on an H100."""
    with FakeGPU() as gpu:
        device = torch.device("cuda", 0)
        state = Moments(AdamW(), layout, "cuda:0", in_chunks=True)
        shards = [Shard(spec, torch.empty(spec.numel, dtype=torch.bfloat16, device=device)) for spec in layout.specs]
        gradient = torch.empty(layout.numel, device=device)
        codec = plain_recipe(AdamW(), BACKWARD_PASSES, 0).codec
        of_pass = gpu.run(lambda: codec.encode(SimpleNamespace(optimizer=state), 0, Gradient(gradient, 1.0, 2)))
        of_update = gpu.run(lambda: state.update([commit], shards))
    return sum(kernel.seconds("H100") for kernel in BACKWARD_PASSES * of_pass + of_update)


def estimated_figures() -> Iterator[Figure]:
    """Yield the share on the GPU, and that with the coordinator's time on this machine."""
    passes = estimate(run_backprop, "Llama-8B")["plain"]["H100"]
    layout = llama_adapter(8)
    decide = coordinator_step(layout)
    on_gpu = gpu_seconds(layout, decide())
    yield Figure("gpu", **compared(on_gpu, on_gpu + passes))
    both = on_gpu + median(seconds(decide) for _ in range(5))
    yield Figure("gpu-and-coordinator", **compared(both, both + passes))


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    data = parser.parse_args().data
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")  # torch's, of fake tensors
    record(
        __file__, [measured_figure(data, "default", []), measured_figure(data, "rank-8", [LORA]), *estimated_figures()]
    )


if __name__ == "__main__":
    main()
