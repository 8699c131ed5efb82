"""The time between two steps, and the CPU time of a step, beside those of an earlier release.

    python -m benchmarks.speed.beside_release TREE gap [--replicas N ...]
    python -m benchmarks.speed.beside_release TREE steps DATA

TREE is a checkout of release 0.8.0, and DATA the folder of data sets. Each tree runs this file with its own code.

- gap: the real coordinator on a local Ray, with replicas that sleep. A step has two passes, or one for each replica,
  and messages have the size of Llama-8B's with LoRA of rank 2. A gap lasts from the end of a step's last pass to the
  start of the next step's, on the median replica. So it has the replica's check of the commit, but not its update.
  The trees take turns, and each run counts with the median of its gaps. **That needs an idle machine.** The
  shortest gap of all runs is recorded too, since a load changes it less.
- steps: `calibrated` on SST-2 and `adamw` on E2E, with SmolLM2-135M at their defaults on one thread. The two trees run
  the same steps in turn, and must make the same commits.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from benchmarks.support.common import MODEL, ROOT, cpu_seconds
from benchmarks.support.figures import Figure, paired, record

WEIGHTS = 32 * 2 * (9 * 4096 + 2 * 1024 + 3 * 14336)
"""Layers times rank times the inputs and outputs of a layer's seven matrices."""

PASS_SECONDS = 0.1
GAP_STEPS = 30
GAP_RUNS = 3
WARM_STEPS = 3
TIMED_STEPS = 6

RULES = {"data_rules": 6, "model_rules": 6}
"""Those of release 0.8.0."""


def print_gap(replicas: int) -> None:
    """Train with sleeping replicas, and print the gaps in seconds, as JSON."""
    import ray

    from actors._internal.cluster.pool import ReplicaPool
    from actors.coordinator import Coordinator
    from benchmarks.support.sleeping import SleepingReplica
    from zoray._core.run.folder import RunFolder
    from zoray._core.schema import RunConfig

    async def train(folder: str) -> None:
        keys = {"model": "none", "task": {"kind": "causal_lm", "train": "none"}, "output_dir": folder}
        keys |= {"optimizer": "adamw", "learning_rate": 1e-4, "batch_size": max(2, replicas), "per_pass_batch_size": 1}
        config = RunConfig.model_validate(
            keys | {"replicas": replicas, "threads_per_replica": 1, "max_steps": GAP_STEPS}
        )
        path = RunFolder.create(config, "gap").path
        coordinator = Coordinator(config, str(path), pool=ReplicaPool(keep=False, embedded=True))
        await coordinator.prepare()
        while coordinator.status().count("active") < replicas:
            await asyncio.sleep(0.1)
        finish = await coordinator.run()
        assert finish.reason == "done", finish

    with TemporaryDirectory() as folder:
        marks = Path(folder, "marks")

        class Replica(SleepingReplica):
            weights = WEIGHTS
            pass_seconds = (PASS_SECONDS, PASS_SECONDS)

            def _pass(self, item: Any) -> Any:
                started = time.monotonic()
                result = super()._pass(item)
                with marks.open("a") as file:
                    file.write(json.dumps([item.step, self.name, started, time.monotonic()]) + "\n")
                return result

        ray.init("local", num_cpus=replicas + 1, include_dashboard=False, log_to_driver=False)
        with (
            patch("actors._internal.cluster.pool.ClaimedReplicaActor", Replica),
            patch("actors._internal.cluster.fork_servers._may_fork", lambda: False),  # it would import torch
        ):
            asyncio.run(train(folder))
        ray.shutdown()
        starts = defaultdict[int, dict[str, float]](dict)
        ends = defaultdict[int, list[float]](list)
        for step, name, started, ended in map(json.loads, marks.read_text().splitlines()):
            starts[step].setdefault(name, started)
            ends[step].append(ended)
    print(json.dumps([median(starts[step].values()) - max(ends[step - 1]) for step in range(WARM_STEPS, GAP_STEPS)]))


def print_steps(keys: str) -> None:
    """For each line of the input, run a step, and print its CPU seconds and its commit's hash."""
    import torch

    from tests.support.local_run import LocalRun
    from zoray._core.schema import RunConfig

    torch.set_num_threads(1)
    steps = LocalRun(RunConfig.model_validate(json.loads(keys))).steps()
    hashes = []
    for _ in sys.stdin:
        print(cpu_seconds(lambda: hashes.append(next(steps).hash.hex())), hashes[-1], flush=True)


def start(tree: Path, *arguments: object) -> subprocess.Popen[str]:
    """Run this file with a tree's code."""
    environment = os.environ | {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-P", __file__, "--in-tree", *map(str, arguments)]
    return subprocess.Popen(
        command, cwd=tree, env=environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )


def gap_figure(release: Path, replicas: int) -> Figure:
    """Return the milliseconds between two steps in both trees, and the machine's load."""
    runs = defaultdict[Path, list[list[float]]](list)
    loads = []
    for tree in (ROOT, release) * GAP_RUNS:
        runs[tree].append(json.loads(start(tree, "gap", replicas).communicate()[0].splitlines()[-1]))
        loads.append(os.getloadavg()[0])
    medians = [[1e3 * median(gaps) for gaps in runs[tree]] for tree in (ROOT, release)]
    least, least_before = (1e3 * min(map(min, runs[tree])) for tree in (ROOT, release))
    return Figure(f"gap-{replicas}", **paired(*medians), least=least, least_before=least_before, load=fmean(loads))


def step_figure(release: Path, name: str, keys: dict[str, Any]) -> Figure:
    """Return the CPU seconds of a step in both trees. The first step prepares the replica, and does not count."""
    keys = {"model": MODEL, "max_steps": 100, "threads_per_replica": 1, **RULES, **keys}
    seconds = defaultdict[Path, list[float]](list)
    with ExitStack() as stack:
        processes: Any = {tree: stack.enter_context(start(tree, "steps", json.dumps(keys))) for tree in (ROOT, release)}
        for step in range(1 + TIMED_STEPS):
            hashes = set()
            for tree in (ROOT, release)[:: (-1) ** step]:
                print(file=processes[tree].stdin, flush=True)
                taken, commit = processes[tree].stdout.readline().split()
                seconds[tree].append(float(taken))
                hashes.add(commit)
            if len(hashes) > 1:
                raise RuntimeError(f"The trees' commits of step {step} differ.")
    return Figure(f"step-{name}", **paired(seconds[ROOT][1:], seconds[release][1:]))


def step_runs(data: Path) -> dict[str, dict[str, Any]]:
    """Return the keys of both recipes."""
    labels = {"prompt": "{sentence} It was", "label_words": {0: "terrible", 1: "great"}}
    reviews = {"kind": "classification", "train": str(data / "sst2/train.jsonl"), **labels}
    texts = {"kind": "causal_lm", "train": str(data / "e2e/train.jsonl"), "prompt": "{facts}", "text_column": "text"}
    return {
        "calibrated": {"task": reviews, "estimator": "spsa", "trainable": {"calibrated": {"examples": 16}}},
        "adamw": {"task": texts, "optimizer": "adamw", "learning_rate": 1e-3},
    }


def main() -> None:
    """Measure, and record the figures."""
    if sys.argv[1:2] == ["--in-tree"]:
        return print_gap(int(sys.argv[3])) if sys.argv[2] == "gap" else print_steps(sys.argv[3])
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tree", type=lambda path: Path(path).resolve())
    parts = parser.add_subparsers(dest="part", required=True)
    parts.add_parser("gap").add_argument("--replicas", type=int, nargs="+", default=[2])
    parts.add_parser("steps").add_argument("data", type=lambda path: Path(path).resolve())
    args = parser.parse_args()
    if args.part == "gap":
        return record(__file__, [gap_figure(args.tree, replicas) for replicas in args.replicas])
    return record(__file__, [step_figure(args.tree, name, keys) for name, keys in step_runs(args.data).items()])


if __name__ == "__main__":
    main()
