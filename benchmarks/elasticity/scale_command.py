"""Measure how much faster a run at its defaults gets from `zoray scale RUN 8`, beside what that command says.

    python -m benchmarks.elasticity.scale_command [--recipes adamw spsa-shards] [--replicas N] [--seconds S]

Two replicas train the tiny model on a real Ray. The run file names the recipe and a long run, and nothing about its
batch, its passes or a delay. Each pass computes, and then sleeps for the rest of its time, as if a GPU ran it. That
time is long, so that a few busy cores carry all replicas. The figure is wall time between commits. A replica's first
check of slopes comes early, and is over before the clock starts. It needs half a gigabyte of memory for each process.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
from pathlib import Path

from benchmarks.support.commands import rows, zoray
from benchmarks.support.common import sized, small_run
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.raylets import Job
from launch.control import Run
from zoray.run.folder import RunFolder

FIRST_REPLICAS = 2
WARM_STEPS = sized(2, 1)
STEPS_BEFORE = sized(4, 2)
STEPS_AFTER = sized(12, 2)

RECIPES = {
    "adamw": ["optimizer=adamw"],
    "spsa-shards": ["trainable=calibrated", "memory={kind: zero3, shards: 2}"],
}


def step_seconds(job: Job, replicas: int, steps: int) -> float:
    """Wait until a number of replicas work, and return the mean time of the next steps."""
    job.until(lambda: len(job.active()) == replicas)
    job.go_on(WARM_STEPS * (1 + RunFolder(job.path).config().delay))
    first = job.step
    job.until(lambda: job.step >= first + steps)
    before, *measured = rows(job.path)[first - 1 : first + steps]
    assert all(row["replicas"] == replicas for row in measured), job.log
    return float(measured[-1]["time"] - before["time"]) / steps


def measure(folder: Path, recipe: str, replicas: int, pass_seconds: float) -> Figure:
    """Train, scale, and return the figure, in passes a second."""
    job = Job(folder, recipe, [*small_run(folder), *RECIPES[recipe], "max_steps=100000", f"replicas={FIRST_REPLICAS}"])
    try:
        job.go_on(1)
        while not Run(str(job.path)).status().checks:
            job.go_on(1)
        before = step_seconds(job, FIRST_REPLICAS, STEPS_BEFORE)
        scaled = zoray("scale", recipe, str(replicas), folder=folder)
        print(scaled.stdout, scaled.stderr, flush=True)
        said = re.search(r"about ([\d.]+) times", scaled.stdout)
        assert said is not None
        after = step_seconds(job, replicas, STEPS_AFTER)
        load = os.getloadavg()[1]
        print(zoray("status", recipe, folder=folder).stdout, flush=True)
        job.stop()
    finally:
        job.process.terminate()
        job.process.wait()
    config = RunFolder(job.path).config()
    passes = len(config.passes)
    work = passes * pass_seconds / config.memory.shards
    return Figure(
        recipe,
        **compared(passes / after, passes / before),
        said=float(said[1]),
        busy_before=work / before / FIRST_REPLICAS,
        busy=work / after / replicas,
        processes=replicas * config.memory.shards,
        passes=passes,
        delay=config.delay,
        pass_seconds=pass_seconds,
        load=load,
    )


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--replicas", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=sized(10.0, 0.3), help="time of a pass")
    args = parser.parse_args()
    os.environ |= {"RAY_preload_python_modules": "benchmarks.support.spot_padding", "SPOT_MACHINE": f"@{args.seconds}"}
    is_trial = any(getattr(args, name) != parser.get_default(name) for name in ("replicas", "seconds"))
    for recipe in args.recipes:
        with tempfile.TemporaryDirectory() as folder:
            figure = measure(Path(folder), recipe, args.replicas, args.seconds)
        record(__file__, [figure], is_trial=is_trial)


if __name__ == "__main__":
    main()
