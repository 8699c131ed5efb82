"""Scale a run onto machines of unlike speeds, and compare its throughput with the sum of their speeds.

    python -m benchmarks.elasticity.unlike [--seconds N]

It needs root, and 4 GiB. Each machine is a raylet with one replica, as in benchmarks.elasticity.spot. The run has AdamW
with the default checks. A pass runs the tiny model on one row, and sleeps for the rest of its machine's time.

The batch has `grow: replicas`. The machines have the speeds 8, 3 and 1, and come in three further groups, until there
are two of each. The script also draws docs/unlike.svg.

After each change, the run gets three steps to learn the new speeds. Throughput is then counted from commit to commit,
over the steps of the next 90 s. The picture has all steps.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.support.commands import rows
from benchmarks.support.common import ROOT, sampled_load
from benchmarks.support.figures import Figure, record
from benchmarks.support.spot_machines import SpotCluster, isolate
from benchmarks.support.spot_trainers import Zoray
from benchmarks.support.spot_work import write_data
from benchmarks.support.timeline import speeds
from launch.control import Run

WARM_STEPS = 3
SECONDS = 90.0

GROUPS = [[8 / 3], [8], [1], [1, 8 / 3, 8]]
"""The seconds of a pass on each machine, in the groups in which the machines come."""


class Phase(NamedTuple):
    """The time after a change of the machines: passes a second, the sum of the machines' speeds, and the load."""

    throughput: float
    possible: float
    load: float


class Scaled:
    """A run that is scaled onto more and more machines.

    Attributes:
        joins: For each replica, the time from which it was active, and its passes a second.
    """

    def __init__(self, folder: Path) -> None:
        write_data(folder)
        self.folder = folder
        self.joins: list[tuple[float, float]] = []
        self._trainer = Zoray(folder, False, [f"replicas={len(GROUPS[0])}"])
        self._process: psutil.Popen | None = None
        self.cluster = SpotCluster(self._trainer, {})

    @property
    def steps(self) -> list[dict[str, Any]]:
        """The rows of the committed steps."""
        return rows(self._trainer.path)

    def start(self, group: list[float]) -> None:
        """Start the run on its first machines."""
        self._process = self.cluster.start([f"m{number}@{seconds}" for number, seconds in enumerate(group)])
        self.joins = [(self.steps[0]["time"], 1 / seconds) for seconds in group]

    def add(self, group: list[float]) -> None:
        """Scale the run, and add the machines one by one, so that it is known which replica joins when."""
        run = Run(str(self._trainer.path))
        run.scale(len(self.joins) + len(group))
        for seconds in group:
            self.cluster.add(f"m{len(self.joins)}@{seconds}")
            self._until(lambda: run.status().count("active") > len(self.joins))
            self.joins.append((time.time(), 1 / seconds))

    def measure(self, seconds: float) -> Phase:
        """Let the run settle, and time its next steps."""
        first = len(self.steps) + WARM_STEPS
        self._until(lambda: len(self.steps) > first)
        began = self.steps[first]["time"]
        with sampled_load() as loads:
            self._until(lambda: self.steps[-1]["time"] >= began + seconds)
        timed = self.steps[first + 1 :]
        throughput = sum(row["passes"] for row in timed) / (timed[-1]["time"] - began)
        return Phase(throughput, sum(speed for _, speed in self.joins), statistics.fmean(loads))

    def _until(self, happened: Callable[[], bool]) -> None:
        while not happened():
            if self._process is None or self._process.poll() is not None:
                raise ChildProcessError(f"The run has ended: see {self.folder}")
            time.sleep(0.5)


def play(seconds: float) -> tuple[Scaled, list[Phase]]:
    """Add all groups of machines, and measure after each."""
    folder = Path(tempfile.mkdtemp(prefix="unlike-"))
    print(f"The logs are in {folder}", flush=True)
    run = Scaled(folder)
    phases = []
    try:
        for number, group in enumerate(GROUPS):
            (run.add if number else run.start)(group)
            phases.append(run.measure(seconds))
            print(phases[-1], flush=True)
    finally:
        run.cluster.close()
    return run, phases


def draw(run: Scaled, path: Path) -> None:
    """Draw each step's throughput over the sum of the speeds of the active replicas, in units of the slowest one's."""
    from matplotlib.figure import Figure as Picture

    steps = run.steps
    start = steps[0]["time"]
    times = [(row["time"] - start) / 60 for row in steps]
    joined = [(moment - start) / 60 for moment, _ in run.joins]
    unit = min(speed for _, speed in run.joins)
    added = [speed / unit for _, speed in run.joins]
    sums = [sum(added[: count + 1]) for count in range(len(added))]
    picture = Picture(figsize=(9, 3.4), layout="constrained")
    axis = picture.subplots()
    axis.stairs(
        sums, [*joined, times[-1]], fill=True, color="#dddddd", label="sum of the speeds of the active replicas"
    )
    throughputs = [speed / unit for speed in speeds(steps)]
    axis.stairs(throughputs, times, color="#4c78a8", linewidth=1.4, baseline=None, label="throughput of each step")
    for minute, speed, total in zip(joined[1:], added[1:], sums[1:], strict=True):
        axis.annotate(f"+{speed:.0f}", (minute, total), (-2, 2), textcoords="offset points", ha="right", fontsize=9)
    axis.set(xlim=(0, times[-1]), xlabel="minutes; compute time is simulated", ylabel="speed (slowest machine = 1)")
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(loc="upper left", frameon=False)
    picture.savefig(path, metadata={"Date": None})


def main() -> None:
    """Measure, and record the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="time that is measured after each change")
    args = parser.parse_args()
    isolate(__spec__.name)
    is_trial = args.seconds != SECONDS
    run, phases = play(args.seconds)
    draw(run, (run.folder if is_trial else ROOT / "docs") / "unlike.svg")
    shares = [phase.throughput / phase.possible for phase in phases]
    record(__file__, [Figure("mixed", shares=shares, loads=[phase.load for phase in phases])], is_trial=is_trial)


if __name__ == "__main__":
    main()
