"""Measure the time from a new machine's arrival until its first pass has ended, beside a plain script.

    python -m benchmarks.elasticity.new_machine [--model MODEL] [--pairs 2]

A run's only machine is taken away. While the run waits, benchmarks/support/plain_pass.py imports its libraries, loads
the model and runs one pass. Then a new raylet comes, with no warm process and an empty cache of tokens. Its time runs
from the end of `ray start` to the next commit, and a step is one pass for each process. `with_ray` includes
`ray start`. The replica has two shards of one thread, and a pass is as large as one of configs/zero3.yaml.

Both sides find the model's files on the machine, which must be idle.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.elasticity.faults import settings
from benchmarks.support.commands import rows
from benchmarks.support.common import MODEL, SUPPORT
from benchmarks.support.figures import Figure, paired, record
from benchmarks.support.raylets import Job, Raylets

SHARDS = 2
DIRECTIONS = 8
ROWS = 2
LENGTH = 32


def plain_seconds(model: str, data: Path) -> float:
    """Return the time of the plain script, without its exit."""
    command = [sys.executable, "-P", SUPPORT / "plain_pass.py", model, data, *map(str, (DIRECTIONS, ROWS, LENGTH))]
    began = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as script:
        assert any(line.startswith("slopes") for line in script.stdout or ())
        return time.monotonic() - began


def take_away(cluster: Raylets, machine: psutil.Process) -> None:
    """End a machine. Its raylet signs off first, because Ray would take half a minute to miss it."""
    processes = machine.children(recursive=True)
    (raylet,) = (process for process in machine.children() if process.name() == "raylet")
    raylet.terminate()
    psutil.wait_procs([raylet], timeout=5.0)
    cluster.kill(machine)
    for process in processes:  # `ray start` may have ended before them
        with suppress(psutil.NoSuchProcess):
            process.kill()


def measure(folder: Path, model: str, pairs: int) -> Figure:
    """Time the two sides in turn."""
    keys = [*settings(folder), f"model={model}", "replicas=1", "threads_per_replica=1", f"task.max_length={LENGTH}"]
    keys += [f"directions={SHARDS * DIRECTIONS}", f"directions_per_pass={DIRECTIONS}"]
    keys += [f"per_direction_batch_size={ROWS}", f"memory={{kind: zero3, shards: {SHARDS}}}"]
    plain = []
    ours = []
    with_ray = []
    with Raylets() as cluster:
        machine = cluster.add(SHARDS)
        job = Job(folder, "shards", keys)
        try:
            job.go_on(1)
            for number in range(pairs):
                take_away(cluster, machine)
                job.until(lambda: not job.active())
                plain.append(plain_seconds(model, folder / "small.jsonl"))
                step = job.step
                os.environ["ZORAY_CACHE"] = str(folder / f"cache-{number}")
                began = time.time()
                machine = cluster.add(SHARDS)
                arrived = time.time()
                job.go_on(1)
                committed = rows(job.path)[step]["time"]
                ours.append(committed - arrived)
                with_ray.append(committed - began)
            print(job.log)
        finally:
            job.process.kill()
            job.process.wait()
    return Figure("shards", **paired(ours, plain), with_ray=statistics.median(with_ray))


def main() -> None:
    """Measure, and record the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=MODEL, help="a name on the hub, or an absolute path")
    parser.add_argument("--pairs", type=int, default=2, help="number of times that both sides run")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        figure = measure(Path(folder), options.model, options.pairs)
    record(__file__, [figure], is_trial=options.model != MODEL)


if __name__ == "__main__":
    main()
