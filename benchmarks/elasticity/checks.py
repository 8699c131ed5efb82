"""What checks of slopes cost, and whether honest machines raise false alarms.

    python -m benchmarks.elasticity.checks

Two processes run the same passes: one with this CPU's kernels and one thread, the other with two threads and the
kernels that torch, MKL and oneDNN have for the oldest CPUs. The cost is counted in the protocol's own kernel.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import tempfile
from collections import deque
from pathlib import Path

import torch

from actors.coordinator.settings import protocol_settings
from actors.protocol import messages as m
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from actors.protocol.state_machine import transition
from benchmarks.support.common import sized, small_run
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.run_file.load import load
from zoray.step.recipe import plain_recipe
from zoray.step.records import Kind
from zoray.step.step import Committer

OLD_CPU = {"ATEN_CPU_CAPABILITY": "default", "MKL_ENABLE_INSTRUCTIONS": "SSE4_2", "ONEDNN_MAX_CPU_ISA": "SSE41"}

SPSA = ["method=curvature", "trainable=full", "task.max_length=16"]
SPSA += ["directions=100", "directions_per_pass=1", "per_direction_batch_size=1"]
BACKPROP = ["optimizer=muon", "batch_size=20", "per_pass_batch_size=1", "task.max_length=16"]
REAL = ["model=HuggingFaceTB/SmolLM2-135M-Instruct"]
CASES = {
    "spsa": (SPSA, 88),
    "spsa-bf16": ([*SPSA, "dtype=bfloat16"], 8),
    "backprop": (BACKPROP, 10),
    "backprop-bf16": ([*BACKPROP, "dtype=bfloat16"], 10),
    "spsa-135M": ([*SPSA, *REAL, "directions=20"], 1),
    "backprop-135M": ([*BACKPROP, *REAL, "batch_size=5"], 1),
}
"""Keys, and steps whose passes are run. The weights stay those of step 0."""


def run_passes(folder: Path, threads: int) -> None:
    """In a process of its own: write the tolerance and the results of each case."""
    torch.set_num_threads(threads)
    path, *data = small_run(folder)
    results = {}
    for name, (keys, steps) in CASES.items():
        run = LocalRun(load(path, [*data, *keys]))
        passes = [(step, part) for step in range(steps) for part in range(len(run.config.passes))]
        passes = sized(passes, passes[:4])
        measured = [run.worker.run_pass(*place) for place in passes]
        results[name] = protocol_settings(run.config, 0, run.header).tolerance, measured
    (folder / f"{threads}.pickle").write_bytes(pickle.dumps(results))


def false_alarm_figures() -> list[Figure]:
    """Compare the two processes' results, and each with its negation."""
    with tempfile.TemporaryDirectory() as folder:
        for threads, kernels in ((1, {}), (2, OLD_CPU)):
            environment = {**os.environ, **kernels, "OMP_NUM_THREADS": str(threads), "OMP_WAIT_POLICY": "passive"}
            subprocess.run([sys.executable, "-m", __spec__.name, folder, str(threads)], env=environment, check=True)
        ours, theirs = (pickle.loads(Path(folder, f"{threads}.pickle").read_bytes()) for threads in (1, 2))
    figures = []
    for name, (allowed, results) in ours.items():
        pairs = list(zip(results, theirs[name][1], strict=True))
        alarms = sum(not allowed.agree(one, other) for one, other in pairs)
        differ = sum(
            (one.scale, one.loss, one.sketches) != (other.scale, other.loss, other.sketches) for one, other in pairs
        )
        telling = sum(map(allowed.is_telling, results))
        figures.append(
            Figure(name, alarms=alarms, passes=len(pairs), differing=differ, detectable=telling / len(pairs))
        )
    return figures


def cost_figure() -> Figure:
    """Four replicas with one pass each: the worst case, since a check then doubles its step."""
    steps, share = sized(20_000, 200), 0.03
    state = initial_state(
        Settings(steps, Committer(plain_recipe(None, 4, 0)), lambda step: 0.01, check_share=share), 0, bytes(32)
    )
    events = deque[m.Event](m.ReplicaReady(f"r{number}", 0, nodes=(str(number),)) for number in range(4))
    checked, before = 0, 0
    while events:
        state, actions = transition(state, events.popleft(), 0.0)
        for action in actions:
            if isinstance(action, m.AppendCommit):
                events.append(m.CommitDurable(action.commit.step))
                checked, before = checked + (state.counters.checks > before), state.counters.checks
            elif isinstance(action, m.Assign):
                (item,) = action.items
                result = m.PassResult((100,), 0.1, 2.0) if item.kind is Kind.PASS else m.DigestValue(1)
                events.append(m.Reply(action.replica, item, result))
    return Figure("cost", of_time=checked / (steps + checked), of_passes=before / (4 * steps + before))


def main() -> None:
    """Measure, and record the figures."""
    if len(sys.argv) == 3:
        run_passes(Path(sys.argv[1]), int(sys.argv[2]))
    else:
        record(__file__, [cost_figure(), *false_alarm_figures()])


if __name__ == "__main__":
    main()
