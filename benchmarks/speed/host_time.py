"""The host's work in a pass beside that of its peers, and estimates of how busy it would leave a GPU.

    python -m benchmarks.speed.host_time

No GPU is used. The model is a Llama with 32 layers of width 16 (`benchmarks.support.host_works`), so CPU time is mostly
Python and dispatch, and a tiny kernel of the CPU stands in for a launch. All works run in turn in one process, in
float32. Kernels and synchronizations are counted in bfloat16, on the tests' imitation of CUDA, without
Liger's kernels. So are the launches of a pass that is replayed. All else is of eager passes.

The estimates scale these times to `HOST_FORWARD`, and take a GPU's time from its arithmetic and its memory's speed.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise, product
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch.nn import functional

from benchmarks.support import host_works
from benchmarks.support.common import ROOT, sampled_load, sized
from benchmarks.support.figures import Figure, paired, record
from benchmarks.support.host_works import LAYERS, PEERS, Work, readings
from zoray.model.forward import packed_rows
from zoray.shards.blocks import transformer_blocks

ROUNDS = sized(21, 1)

HOST_FORWARD = 0.024
"""Seconds in which a GPU's host launches a forward of 32 layers. Qwen2's 50 tokens/s on an A100 imply 0.027."""

SMALLEST_KERNEL = 1.5e-6
"""Seconds that each kernel adds on a GPU."""

GPUS = {"H100": (700e12, 2.7e12), "L4": (60e12, 250e9)}
"""Operations and bytes a second that kernels reach."""

ROW_TOKENS = {"short": 16, "long": 500}


class Shape(NamedTuple):
    """A model's sizes, and the seconds between two steps of AdamW: the messages, their sum and the update."""

    layers: int
    hidden: int
    keys: int
    inner: int
    vocabulary: int
    adamw_gap: float


SHAPES = {"0.5B": Shape(24, 896, 128, 4864, 151936, 0.025), "8B": Shape(32, 4096, 1024, 14336, 128256, 0.06)}

SPSA_GAP = 0.012
"""Seconds between two steps of `calibrated`. The peers are given none, and no update."""


class HostTime(NamedTuple):
    """CPU seconds of a work, and their part in the blocks, during which a GPU can compute."""

    total: float
    in_blocks: float


def host_time(work: Work) -> HostTime:
    """Run a work once."""
    if work.generates:
        token = median(after - before for before, after in pairwise(readings(work, time.thread_time)))
        return HostTime(token, token)
    marks: list[float] = []
    backward: Any = torch.Tensor.backward

    def mark(*_: object) -> None:
        marks.append(time.thread_time())

    def marked_backward(*args: Any, **kwargs: Any) -> None:
        mark()
        backward(*args, **kwargs)
        mark()

    blocks = transformer_blocks(work.model)
    with ExitStack() as hooks:
        hooks.enter_context(blocks[0].register_forward_pre_hook(mark))
        hooks.enter_context(blocks[-1].register_forward_hook(mark))
        hooks.enter_context(patch.object(torch.Tensor, "backward", marked_backward))
        started, ended = readings(work, time.thread_time)
    return HostTime(ended - started, sum(marks[1::2]) - sum(marks[::2]))


def attend_as_on_a_gpu(query: Any, key: Any, value: Any, scale: float | None, mask: Any = None) -> torch.Tensor:
    """Make the one call of attention that a GPU makes, without the CPU's reshaping."""
    options: Any = {"attn_mask": mask, "is_causal": mask is None, "scale": scale, "enable_gqa": True}
    return functional.scaled_dot_product_attention(query, key, value, **options).transpose(1, 2)


def measure(folder: Path) -> dict[str, list[HostTime]]:
    """Time all works in turn, after a round that warms up."""
    host_works.write_runs(folder)
    with patch.object(packed_rows, "attend", attend_as_on_a_gpu):
        works = host_works.peers(folder, "cpu", "float32") | host_works.passes(folder, "cpu", "float32")
        rounds = [{name: host_time(work) for name, work in works.items()} for _ in range(1 + ROUNDS)]
    return {name: [times[name] for times in rounds[1:]] for name in works}


def gpu_seconds(shape: Shape, gpu: str, tokens: int, labels: int, layers: int) -> float:
    """Return the time of a forward through some layers and the head: products, and the traffic of all other kernels."""
    operations, traffic = GPUS[gpu]
    weights = shape.hidden * (2 * shape.hidden + 2 * shape.keys + 3 * shape.inner)
    products = 2 * weights * max(tokens / operations, 1 / traffic)
    others = tokens * (112 * shape.hidden + 24 * shape.keys + 10 * shape.inner) / traffic
    head = 2 * shape.vocabulary * shape.hidden * max(labels / operations, 1 / traffic) if labels else 0.0
    return layers * (products + others) + head + 30 * shape.vocabulary * labels / traffic


def estimates(times: dict[str, list[HostTime]], kernels: dict[str, int]) -> Iterator[Figure]:
    """Yield for each run the share of time in which one GPU computes, and its speed beside the peer's."""
    medians = {name: HostTime(*map(median, zip(*of_work, strict=True))) for name, of_work in times.items()}
    scale = HOST_FORWARD / medians["forward"].total
    table = defaultdict[str, dict[str, list[float]]](lambda: {"busy": [], "speed": []})

    def of_work(name: str, shape: Shape, arithmetic: float) -> tuple[float, float]:
        """Return the seconds of a work on the GPU, and those from its start to its end."""
        total, in_blocks = medians[name]
        depth = shape.layers / LAYERS
        busy = arithmetic + SMALLEST_KERNEL * kernels[name] * depth
        return busy, scale * (total - in_blocks) + max(busy, scale * in_blocks * depth)

    def add(key: str, name: str, shape: Shape, own: float, of_peer: float, gap: float) -> None:
        """Add a cell. `own` and `of_peer` are seconds of arithmetic, and `gap` a pass's share of a step's."""
        busy, wall = of_work(name, shape, own)
        table[key]["busy"].append(busy / (wall + gap))
        table[key]["speed"].append(of_work(PEERS[name], shape, of_peer)[1] / (wall + gap))

    for gpu, shape in product(GPUS, SHAPES.values()):
        for rows, length in ROW_TOKENS.items():
            labels = 1 if rows == "short" else length // 2
            frozen = shape.layers // 3  # they run once for all eight directions
            own = gpu_seconds(shape, gpu, 2 * length, 0, frozen)
            own += gpu_seconds(shape, gpu, 16 * length, 16 * labels, shape.layers - frozen)
            plain = gpu_seconds(shape, gpu, 16 * length, 16 * labels, shape.layers)
            add(f"calibrated-{rows}", "calibrated", shape, own, plain, SPSA_GAP / 4)
            both = 2 * gpu_seconds(shape, gpu, 8 * length, 8 * labels, shape.layers)
            add(f"adamw-{rows}", "adamw", shape, both, both, shape.adamw_gap / 2)
    for key, values in table.items():
        for index, (gpu, size) in enumerate(product(GPUS, SHAPES)):
            yield Figure(f"{key}-{gpu}-{size}", busy=values["busy"][index], speed=values["speed"][index])


def main() -> None:
    """Measure, and record the figures."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    with TemporaryDirectory() as folder, host_works.as_for_a_large_model():
        with sampled_load() as loads:
            times = measure(Path(folder))
        command = [sys.executable, "-m", host_works.__name__, folder]
        counts = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)
    totals = {name: [one.total for one in of_work] for name, of_work in times.items()}
    figures = [
        Figure(
            name.replace(" ", "-"),
            **paired(totals[name], totals[peer]),
            kernels=counts[name]["kernels"],
            waits=counts[name]["waits"],
            replayed=counts[name]["replayed"],
            peer_kernels=counts[peer]["kernels"],
            peer_waits=counts[peer]["waits"],
            load=fmean(loads),
        )
        for name, peer in PEERS.items()
    ]
    record(__file__, [*figures, *estimates(times, {name: count["kernels"] for name, count in counts.items()})])


if __name__ == "__main__":
    main()
