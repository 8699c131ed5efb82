"""Measure the time from the kill of a replica until its successor has done its first pass.

    python -m benchmarks.startup [KEY=VALUE]...

Two replicas run benchmarks/elastic.yaml on a local Ray, and the other one works on meanwhile. The baseline is a cold
start in the same run: the fork server is killed too. It needs an idle machine.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.commands import rows
from benchmarks.common import Row, spread, write_section
from benchmarks.elastic import settings, usual_step
from benchmarks.raylets import Job

KILLS = 3
TARGET = 5.0

HEALTHY_AFTER = 11.0
"""Seconds of work before a replica is killed. Sooner, its successor would wait as on a machine that is failing."""


def replace_replica(job: Job) -> float:
    """Kill the newest replica, and return the seconds until its successor has done a pass."""
    job.until(lambda: job.active()[-1].seconds > HEALTHY_AFTER)
    before = job.active()
    killed = time.monotonic()
    psutil.Process(before[-1].pids[0]).kill()
    job.until(lambda: {replica.name for replica in job.active()} - {replica.name for replica in before})
    while not (first := job.active()[-1].item or "").startswith("pass"):
        time.sleep(0.05)
    while job.active()[-1].item == first:
        time.sleep(0.05)
    return time.monotonic() - killed


def measure(folder: Path, overrides: list[str]) -> list[Row]:
    """Train through the kills, and return the figures."""
    job = Job(folder, "startup", [*settings(folder), "replicas=2", *overrides])
    try:
        job.until(lambda: len(job.active()) == 2)
        forked = [replace_replica(job) for _ in range(KILLS)]
        server = psutil.Process(job.active()[-1].pids[0]).parent()
        memory = server.memory_full_info()
        server.kill()
        cold = replace_replica(job)
    finally:
        job.stop()
    median = statistics.median(forked)
    keys = "".join(f", `{override}`" for override in overrides)
    times = f"{spread(forked, digits=1)} s, at {usual_step(rows(job.path)):.1f} s a step"
    sizes = f"{memory.rss / 2**20:.0f} MiB; {memory.uss / 2**20:.0f} MiB"
    return [
        Row(f"from a kill to the successor's first pass{keys}", times, f"≤ {TARGET:g} s", median <= TARGET),
        Row(f"the same / with a cold start{keys}", f"{median / cold:.2f}; {cold:.1f} s", "reported", None),
        Row("memory of the fork server: resident; not shared with replicas", sizes, "reported", None),
    ]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        measured = measure(Path(made), sys.argv[1:])
    write_section("startup", "A replica's start", "python -m benchmarks.startup [KEY=VALUE]", measured, add=True)
