"""The host's work in a pass beside that of its peers.

    python -m benchmarks.speed.host_time

No GPU is used. The model is a Llama with 32 layers of width 16 (`benchmarks.support.host_works`), so CPU time is mostly
Python and dispatch, and a tiny kernel of the CPU stands in for a launch. All works run in turn in one process, in
float32. Kernels and synchronizations are counted in bfloat16, on the tests' imitation of CUDA, without
Liger's kernels. So are the launches of a pass that is replayed. All else is of eager passes.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from torch.nn import functional

from benchmarks.support import host_works
from benchmarks.support.common import ROOT, sampled_load, sized
from benchmarks.support.figures import Figure, paired, record
from benchmarks.support.host_works import PEERS, Work, readings
from zoray.model.forward import packed_rows

ROUNDS = sized(21, 1)


def host_time(work: Work) -> float:
    """Run a work once, and return its CPU seconds. Those of generating are for a token."""
    return median(after - before for before, after in pairwise(readings(work, time.thread_time)))


def attend_as_on_a_gpu(query: Any, key: Any, value: Any, scale: float | None, mask: Any = None) -> torch.Tensor:
    """Make the one call of attention that a GPU makes, without the CPU's reshaping."""
    options: Any = {"attn_mask": mask, "is_causal": mask is None, "scale": scale, "enable_gqa": True}
    return functional.scaled_dot_product_attention(query, key, value, **options).transpose(1, 2)


def measure(folder: Path) -> dict[str, list[float]]:
    """Time all works in turn, after a round that warms up."""
    host_works.write_runs(folder)
    with patch.object(packed_rows, "attend", attend_as_on_a_gpu):
        works = host_works.peers(folder, "cpu", "float32") | host_works.passes(folder, "cpu", "float32")
        rounds = [{name: host_time(work) for name, work in works.items()} for _ in range(1 + ROUNDS)]
    return {name: [times[name] for times in rounds[1:]] for name in works}


def main() -> None:
    """Measure, and record the figures."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    with TemporaryDirectory() as folder, host_works.as_for_a_large_model():
        with sampled_load() as loads:
            times = measure(Path(folder))
        command = [sys.executable, "-m", host_works.__name__, folder]
        counts = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)
    figures = [
        Figure(
            name.replace(" ", "-"),
            **paired(times[name], times[peer]),
            kernels=counts[name]["kernels"],
            waits=counts[name]["waits"],
            replayed=counts[name]["replayed"],
            peer_kernels=counts[peer]["kernels"],
            peer_waits=counts[peer]["waits"],
            load=fmean(loads),
        )
        for name, peer in PEERS.items()
    ]
    record(__file__, figures)


if __name__ == "__main__":
    main()
