"""Measure how much faster a run gets from `zoray scale RUN 16 --grow`.

    python -m benchmarks.elasticity.scaling [--replicas N]

Two replicas train the tiny model with AdamW. Each pass sleeps for 2 s, as if a GPU ran it, so that a few cores carry
all replicas. The figure is wall time between commits, with everything that the coordinator does. It needs an idle
machine, and half a gigabyte of memory for each replica.

A pass also computes, and waits for a core if replicas share them.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks.support.commands import rows, zoray
from benchmarks.support.common import sized, small_run
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.raylets import Job

FIRST_REPLICAS = 2
WARM_STEPS = 2
STEPS = sized(10, 2)
PASS_SECONDS = sized(2.0, 0.3)

KEYS = [
    "optimizer=adamw",
    "loss=slow:Slow",
    "batch_size=4",
    "per_pass_batch_size=2",
    "max_batch_size=1024",
    "max_steps=100000",
    "delay=0",
    f"replicas={FIRST_REPLICAS}",
]

SLOW_LOSS = f"""
import time
from zoray.step.gradients.losses import Likelihood

class Slow(Likelihood):
    def compute(self, forward, batch):
        time.sleep({PASS_SECONDS})
        return super().compute(forward, batch)
"""


def examples_per_second(job: Job, replicas: int) -> float:
    """Wait until a number of replicas work, and return the speed of the next steps."""
    job.until(lambda: len(job.active()) == replicas)
    job.go_on(WARM_STEPS)
    first = job.step
    job.go_on(STEPS)
    before, *steps = rows(job.path)[first - 1 : first + STEPS]
    return float(sum(row["batch_size"] for row in steps) / (steps[-1]["time"] - before["time"]))


def measure(folder: Path, replicas: int) -> Figure:
    """Train, scale, and return the figure."""
    (folder / "slow.py").write_text(SLOW_LOSS)
    job = Job(folder, "scaling", [*small_run(folder), *KEYS, f"task.functions_dir={folder}"])
    try:
        job.go_on(STEPS + WARM_STEPS)  # a job's first check of slopes comes early, and would slow the baseline
        before = examples_per_second(job, FIRST_REPLICAS)
        scaled = zoray("scale", "scaling", str(replicas), "--grow", folder=folder)
        assert scaled.returncode == 0, scaled.stderr
        after = examples_per_second(job, replicas)
        job.stop()
    finally:
        job.process.terminate()
        job.process.wait()
    return Figure("computing", **compared(after, before))


def main() -> None:
    """Measure, and record the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, default=16)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        figure = measure(Path(folder), args.replicas)
    record(__file__, [figure], is_trial=args.replicas != parser.get_default("replicas"))


if __name__ == "__main__":
    main()
