"""Measure goodput while a replica, the coordinator and a machine are killed in turn, one every 20 steps.

    python -m benchmarks.goodput [KEY=VALUE]...

Two replicas run benchmarks/elastic.yaml on a raylet each, at full speed. A third raylet stands by for the one that is
killed, so a missing replica always counts. It needs an idle machine.

A kill costs a fixed time, so the result depends on the length of a step. `directions=32` has 8 times the passes.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Any

import psutil

from benchmarks.commands import rows
from benchmarks.common import Row, write_section
from benchmarks.elastic import settings, usual_step
from benchmarks.raylets import Job, Raylets

STEPS_PER_KILL = 20
VICTIMS = ("replica", "machine", "coordinator")
TARGET = 0.9


def kill(victim: str, cluster: Raylets, job: Job) -> None:
    """Kill one of the `VICTIMS`."""
    pid = job.coordinator if victim == "coordinator" else job.active()[0].pids[0]
    process = cluster.machine_of(pid) if victim == "machine" else psutil.Process(pid)
    assert process is not None
    cluster.kill(process)


def goodput(steps: list[dict[str, Any]], first: int, count: int) -> float:
    """Return the goodput of some steps, from the run's own totals."""
    before = steps[first - 1]
    after = steps[first - 1 + count]
    useful = after["useful_seconds"] - before["useful_seconds"]
    return float(useful / (after["replica_seconds"] - before["replica_seconds"]))


def measure(folder: Path, overrides: list[str]) -> list[Row]:
    """Train through the kills, and return the figures."""
    with Raylets() as cluster:
        for _ in range(3):
            cluster.add(cpus=1)
        job = Job(folder, "goodput", [*settings(folder), "replicas=2", *overrides])
        job.until(lambda: len(job.active()) == 2)
        job.go_on(1)
        first = job.step
        starts = {victim: first + number * STEPS_PER_KILL for number, victim in enumerate(VICTIMS)}
        for victim, start in starts.items():
            job.until(job.active)
            kill(victim, cluster, job)
            job.go_on(start + STEPS_PER_KILL - job.step)
        job.stop()
    steps = rows(job.path)
    whole = goodput(steps, first, len(VICTIMS) * STEPS_PER_KILL)
    parts = (f"{victim} {goodput(steps, start, STEPS_PER_KILL):.1%}" for victim, start in starts.items())
    keys = "".join(f", `{override}`" for override in overrides)
    value = f"{whole:.1%} ({', '.join(parts)}), at {usual_step(steps):.1f} s a step"
    return [Row(f"two replicas, a kill every {STEPS_PER_KILL} steps{keys}", value, f"≥ {TARGET:.0%}", whole >= TARGET)]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        measured = measure(Path(made), sys.argv[1:])
    write_section("goodput", "Goodput", "python -m benchmarks.goodput [KEY=VALUE]", measured, add=True)
