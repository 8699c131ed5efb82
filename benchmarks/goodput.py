"""Measure goodput while a replica, the coordinator and a machine are killed in turn, one a minute.

    python -m benchmarks.goodput [KEY=VALUE]...

Two replicas run benchmarks/elastic.yaml on a raylet each, at full speed. A third raylet stands by for the one that is
killed, so a missing replica always counts. The baseline is the same run before the first kill. It needs an idle
machine, and takes up to five minutes.
"""

from __future__ import annotations

import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from benchmarks.commands import rows
from benchmarks.common import Row, write_section
from benchmarks.elastic import settings, usual_step
from benchmarks.raylets import Job, Raylets

SECONDS_TO_SETTLE = 25
"""Time for the third raylet's fork server and the standby coordinator to start. Here they share the replicas' CPUs."""

SECONDS_WITHOUT_KILLS = 20
SECONDS_PER_KILL = 60
VICTIMS = ("replica", "machine", "coordinator")
TARGET = 0.9


def kill(victim: str, cluster: Raylets, job: Job) -> None:
    """Kill one of the `VICTIMS`."""
    pid = job.coordinator if victim == "coordinator" else job.active()[0].pids[0]
    process = cluster.machine_of(pid) if victim == "machine" else psutil.Process(pid)
    assert process is not None
    cluster.kill(process)


def goodput(steps: list[dict[str, Any]], begin: float, end: float) -> float:
    """Return the goodput between the last commits before two times, from the run's own totals."""
    before, after = ([row for row in steps if row["time"] <= at][-1] for at in (begin, end))
    useful = after["useful_seconds"] - before["useful_seconds"]
    return float(useful / (after["replica_seconds"] - before["replica_seconds"]))


def measure(folder: Path, overrides: list[str]) -> list[Row]:
    """Train through the kills, and return the figures."""
    with Raylets() as cluster:
        for _ in range(3):
            cluster.add(cpus=1)
        job = Job(folder, "goodput", [*settings(folder), "replicas=2", *overrides])
        job.until(lambda: len(job.active()) == 2)
        time.sleep(SECONDS_TO_SETTLE)
        times = [time.time()]
        time.sleep(SECONDS_WITHOUT_KILLS)
        for victim in VICTIMS:
            job.until(job.active)
            times.append(time.time())
            kill(victim, cluster, job)
            time.sleep(SECONDS_PER_KILL)  # polling would take CPU time from the replicas
        times.append(time.time())
        job.stop()
    steps = rows(job.path)
    undisturbed, *shares = (goodput(steps, begin, end) for begin, end in pairwise(times))
    whole = goodput(steps, times[1], times[-1])
    parts = (f"{victim} {share:.1%}" for victim, share in zip(VICTIMS, shares, strict=True))
    keys = "".join(f", `{override}`" for override in overrides)
    value = f"{whole:.1%} ({', '.join(parts)}), at {usual_step(steps):.1f} s a step"
    return [
        Row(f"two replicas, a kill every minute{keys}", value, f"≥ {TARGET:.0%}", whole >= TARGET),
        Row(f"the same without kills{keys}", f"{undisturbed:.1%}, over {SECONDS_WITHOUT_KILLS} s", "reported", None),
    ]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        measured = measure(Path(made), sys.argv[1:])
    write_section("goodput", "Goodput", "python -m benchmarks.goodput", measured)
