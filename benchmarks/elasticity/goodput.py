"""Measure goodput with kills, or with passes of uneven length.

    python -m benchmarks.elasticity.goodput [KEY=VALUE]...
    python -m benchmarks.elasticity.goodput --uneven [--steps N] [--delays D...]

A replica, the coordinator and a machine are killed in turn, one a minute. Two replicas run
benchmarks/support/elastic.yaml on a raylet each, at full speed. A third raylet stands by for the one that is killed, so
a missing replica always counts. The baseline is the same run before the first kill. It needs an idle machine, and takes
up to five minutes.

With --uneven, each of 8 replicas has one pass in a step, for which it sleeps 1 to 4 s. A run for each delay has the
same passes, and the default checks. They all run at once, which takes about eight minutes.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import statistics
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from benchmarks.elasticity.faults import settings, usual_step
from benchmarks.support.commands import rows
from benchmarks.support.common import ROOT, sized
from benchmarks.support.figures import Figure, record
from benchmarks.support.raylets import Job, Raylets
from benchmarks.support.sleeping import sleeping_replicas, train
from launch.runtime.cluster import connect

SECONDS_TO_SETTLE = sized(25, 0)
"""Time for the third raylet's fork server and the standby coordinator to start. Here they share the replicas' CPUs."""

SECONDS_WITHOUT_KILLS = sized(20, 2)
SECONDS_PER_KILL = sized(60, 8)
VICTIMS = ("replica", "machine", "coordinator")

BLOCK = 10
"""Steps whose goodput is one sample. A block before the samples warms up, and the steps after them end the run."""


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


def measure(folder: Path, overrides: list[str]) -> list[Figure]:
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
    return [Figure("kills", ours=whole, baseline=undisturbed, by_victim=shares, step=usual_step(steps))]


def measure_uneven(folder: Path, steps: int, delays: list[int]) -> list[Figure]:
    """Train with uneven passes and each delay, and return the figures."""

    async def train_all() -> list[Path]:
        length = BLOCK + steps + 1 + max(delays)
        return await asyncio.gather(*(train(folder, 8, length, delay, embedded=True) for delay in delays))

    os.environ.pop("RAY_ADDRESS", None)
    os.environ["PYTHONPATH"] = str(ROOT)
    connect()
    with sleeping_replicas(rank=2, least_seconds=sized(1.0, 0.05), most_seconds=sized(4.0, 0.2)):
        runs = asyncio.run(train_all())
    return [uneven_figure(delay, rows(run)[BLOCK - 1 : BLOCK + steps]) for delay, run in zip(delays, runs, strict=True)]


def uneven_figure(delay: int, steps: list[dict[str, Any]]) -> Figure:
    """Return the goodput from the first of these steps to the last, with its standard error."""
    times = [row["time"] for row in steps]
    whole = goodput(steps, times[0], times[-1])
    blocks = [goodput(steps, begin, end) for begin, end in pairwise(times[::BLOCK])]
    error = statistics.stdev(blocks) / math.sqrt(len(blocks))
    seconds = (times[-1] - times[0]) / (len(steps) - 1)
    return Figure(f"uneven-{delay}", goodput=whole, error=error, step=seconds, waiting=steps[-1]["waiting"])


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE")
    parser.add_argument("--uneven", action="store_true")
    parser.add_argument("--steps", type=int, default=120, help=f"measured steps: a multiple of {BLOCK}, from 20")
    parser.add_argument("--delays", type=int, nargs="+", default=[1, 0, 2])
    args = parser.parse_args()
    if args.steps < 2 * BLOCK or args.steps % BLOCK:
        parser.error(f"--steps must be a multiple of {BLOCK}, and at least {2 * BLOCK}")
    with tempfile.TemporaryDirectory() as made:
        if args.uneven:
            record(__file__, measure_uneven(Path(made), args.steps, args.delays))
        else:
            record(__file__, measure(Path(made), args.overrides), is_trial=bool(args.overrides))


if __name__ == "__main__":
    main()
