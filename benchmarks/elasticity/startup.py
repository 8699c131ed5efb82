"""Measure the time from the kill of a replica until its successor has done its first pass.

    python -m benchmarks.elasticity.startup [KEY=VALUE]...

Two replicas run benchmarks/support/elastic.yaml on a local Ray, and the other one works on meanwhile. The baseline is a
cold start in the same run: the fork server is killed too. It needs an idle machine.

Most of a fork's start is loading the model, and the forward passes of its self-check and load check.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.elasticity.faults import settings, usual_step
from benchmarks.support.commands import rows
from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, record, repeated
from benchmarks.support.raylets import Job

KILLS = sized(3, 1)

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


def measure(folder: Path, overrides: list[str]) -> list[Figure]:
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
    return [
        Figure("start", **repeated(forked), cold=cold, step=usual_step(rows(job.path))),
        Figure("fork-server", resident_mib=memory.rss / 2**20, unshared_mib=memory.uss / 2**20),
    ]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        measured = measure(Path(made), sys.argv[1:])
    record(__file__, measured, is_trial=bool(sys.argv[1:]))
