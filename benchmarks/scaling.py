"""Measure how much faster a run gets from `zoray scale RUN 16 --grow`.

    python -m benchmarks.scaling [--replicas N]

Two replicas train the tiny model with AdamW. Each pass sleeps for 2 s, as if a GPU ran it, so that a few cores carry
all replicas. The figure is wall time between commits, with everything that the coordinator does. It needs an idle
machine, and half a gigabyte of memory for each replica.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks.commands import rows, zoray
from benchmarks.common import Row, small_run, write_section
from benchmarks.raylets import Job

FIRST_REPLICAS = 2
WARM_STEPS = 2
STEPS = 10
TARGET = 7 / 8
"""Share of the speedup that the replicas could give at best."""

KEYS = [
    "optimizer=adamw",
    "loss=slow:Slow",
    "batch_size=4",
    "per_pass_batch_size=2",
    "max_steps=100000",
    f"replicas={FIRST_REPLICAS}",
]

SLOW_LOSS = """
import time
from zoray._core.gradients.losses import Likelihood

class Slow(Likelihood):
    def compute(self, forward, batch):
        time.sleep(2.0)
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


def measure(folder: Path, replicas: int) -> Row:
    """Train, scale, and return the figure."""
    (folder / "slow.py").write_text(SLOW_LOSS)
    job = Job(folder, "scaling", [*small_run(folder), *KEYS, f"task.functions_dir={folder}"])
    try:
        before = examples_per_second(job, FIRST_REPLICAS)
        scaled = zoray("scale", "scaling", str(replicas), "--grow", folder=folder)
        assert scaled.returncode == 0, scaled.stderr
        after = examples_per_second(job, replicas)
        job.stop()
    finally:
        job.process.terminate()
        job.process.wait()
    target = TARGET * replicas / FIRST_REPLICAS
    figure = f"passes of 2 s; examples a second of {replicas} replicas after `--grow` / of {FIRST_REPLICAS} before"
    value = f"{after / before:.2f}; {after:.2f} / {before:.2f}"
    return Row(figure, value, f"≥ {target:g}", after / before >= target)


def main() -> None:
    """Add a row to the section `scaling` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, default=16)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        row = measure(Path(folder), args.replicas)
    write_section("scaling", "Scaling a running job", "python -m benchmarks.scaling [--replicas N]", [row], add=True)


if __name__ == "__main__":
    main()
