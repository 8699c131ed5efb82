"""Play a trace of spot machines against a trainer, and measure from outside how much of their time it uses.

    python -m benchmarks.elasticity.spot TRACE TRAINER [--minutes FIRST LAST] [--speed N] [KEY=VALUE]...

It needs root, an idle machine with 12 GiB, and for that peer `pip install torchft==0.2.0`. TRACE is as for
benchmarks.elasticity.simulated_trace. Its minutes 398 to 458 are played at real speed, with every fourth of its
machines as a raylet on this machine. A machine that joins downloads no image and no model, and a lost one falls silent.
A pass runs the tiny model on one row, makes its message, and sleeps for the rest of 3 s.

The figure is the time of committed passes, over the time in which machines were there. A machine counts from when Ray
has it until it falls silent. The clock starts when the trace's first machines all work.

| TRAINER | is | Ray's health checks |
|---|---|---|
| `zoray-fixed` | AdamW with four passes a step, no delay, and the default checks of slopes | at their defaults |
| `zoray-delayed` | the same with `delay: 1` | at their defaults |
| `zoray-shards-delayed` | SPSA on two ZeRO-3 shards in each machine, with eight passes and `delay: 1` | the same |
| `torchft` | one pass for each machine; see benchmarks/support/spot_peers.py | short |

Afterwards one process takes the committed steps again without faults, and the results are compared. For Zoray, that is
the same run file on one resident replica. The script also draws docs/spot.svg, from the recorded figures.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import threading
import time
from bisect import bisect
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from benchmarks.elasticity.simulated_trace import read_trace
from benchmarks.support.common import sampled_load
from benchmarks.support.figures import Figure, record
from benchmarks.support.spot_machines import SHORT_HEALTH_CHECKS, Machine, SpotCluster, isolate
from benchmarks.support.spot_picture import INTERVAL, draw
from benchmarks.support.spot_trainers import Step, Torchft, Trainer, Zoray
from benchmarks.support.spot_work import PASS_SECONDS, write_data
from tests.support.simulation.trace import Change


class Case(NamedTuple):
    """A part of the trace in minutes, and how much faster it is played."""

    first: float
    last: float
    speed: float = 1.0


HOUR = Case(398, 458)

TRAINERS: dict[str, Callable[[Path, list[str]], Trainer]] = {
    "zoray-fixed": lambda folder, keys: Zoray(folder, False, ["grow=null", "batch_size=4", "delay=0", *keys]),
    "zoray-delayed": lambda folder, keys: Zoray(folder, False, ["grow=null", "batch_size=4", "delay=1", *keys]),
    "zoray-shards-delayed": lambda folder, keys: Zoray(folder, True, ["grow=null", "directions=32", "delay=1", *keys]),
    "torchft": lambda folder, _: Torchft(folder),
}


def thinned(trace: list[Change]) -> list[Change]:
    """Return the changes of every fourth machine, in the order of their arrival."""
    kept = list(dict.fromkeys(change.machine for change in trace))[3::4]
    return [change for change in trace if change.machine in kept]


def play(cluster: SpotCluster, trainer: Trainer, trace: list[Change], case: Case) -> tuple[float, float]:
    """Start the trainer, and play a part of the trace. Return the times at which that began and ended."""
    is_there = {change.machine: change.is_added for change in trace if change.at <= 60 * case.first}
    run = cluster.start(filter(is_there.get, is_there))
    began = time.time()
    for at, is_added, name in trace:
        if 60 * case.first < at < 60 * case.last:
            seconds = (at - 60 * case.first) / case.speed
            threading.Timer(seconds, cluster.add if is_added else cluster.take_away, [name]).start()
    time.sleep(60 * (case.last - case.first) / case.speed)
    if run.poll() is not None:
        print(f"The trainer has ended before the trace: see {trainer.folder}")
    return began, time.time()


def machine_seconds(machines: list[Machine], began: float, ended: float) -> float:
    """Return for how long the machines were there between two times."""
    spans = ((max(machine.came, began), min(machine.went or ended, ended)) for machine in machines if machine.came)
    return sum(max(0.0, went - came) for came, went in spans)


def steps_with_loss(steps: list[Step], machines: list[Machine], ended: float) -> list[float]:
    """Return the seconds of each step in which a machine was lost, unless no machine was left for a part of it."""
    times = [step.time for step in steps] + [ended]
    numbers = {bisect(times, machine.went) for machine in machines if machine.came and machine.went}
    spans = (times[number - 1 : number + 1] for number in sorted(numbers) if number < len(times))
    return [end - start for start, end in spans if any(_lasts(machine, start, end) for machine in machines)]


def _lasts(machine: Machine, start: float, end: float) -> bool:
    return machine.came is not None and machine.came <= start and (machine.went is None or machine.went >= end)


def measure(folder: Path, trace: list[Change], case: Case, name: str, overrides: list[str]) -> Figure:
    """Play a part of the trace against a trainer."""
    write_data(folder)
    trainer = TRAINERS[name](folder, overrides)
    cluster = SpotCluster(trainer, SHORT_HEALTH_CHECKS if name == "torchft" else {})
    try:
        with sampled_load() as loads:
            began, ended = play(cluster, trainer, trace, case)
    finally:
        cluster.close()
    machines = list(cluster.machines.values())
    steps, weights = trainer.outcome(cluster.environment)
    reads = Counter(row for step in steps for row in step.rows)
    timed = [step for step in steps if began < step.time <= ended]
    with_loss = steps_with_loss(steps, machines, ended)
    intervals = list(pairwise(began + INTERVAL * number for number in range(int((ended - began) / INTERVAL) + 1)))
    used = PASS_SECONDS * sum(step.passes for step in timed) / trainer.processes
    offered = machine_seconds(machines, began, ended)
    return Figure(
        f"hour-{name}",
        used=used / offered,
        own_account=trainer.own_account(began, ended),
        joins=sum(began < (machine.came or 0) for machine in machines),
        losses=sum(bool(machine.came and machine.went) for machine in machines),
        step=statistics.median(later.time - step.time for step, later in pairwise(timed)),
        step_with_loss=statistics.median(with_loss) if with_loss else None,
        longest_with_loss=max(with_loss, default=None),
        skipped=max(reads) + 1 - len(reads),
        read_twice=reads.total() - len(reads),
        weights=weights,
        load=statistics.fmean(loads),
        machines=[round(machine_seconds(machines, *interval) / INTERVAL, 2) for interval in intervals],
        examples=[round(examples_between(steps, *interval), 1) for interval in intervals],
    )


def examples_between(steps: list[Step], began: float, ended: float) -> float:
    """Return the examples that were committed between two times. A step's count as spread over its last 3 s."""
    overlaps = (min(step.time, ended) - max(step.time - PASS_SECONDS, began) for step in steps)
    return sum(step.passes * max(0.0, seconds) / PASS_SECONDS for step, seconds in zip(steps, overlaps, strict=True))


def main() -> None:
    """Measure one trainer, and record its figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("trainer", choices=TRAINERS)
    parser.add_argument("overrides", nargs="*", help="keys of Zoray's run")
    parser.add_argument("--minutes", nargs=2, type=float)
    parser.add_argument("--speed", type=float)
    args = parser.parse_intermixed_args()
    isolate(__spec__.name)
    case = Case(*(args.minutes or HOUR[:2]), args.speed or HOUR.speed)
    folder = Path(tempfile.mkdtemp(prefix="spot-"))
    print(f"The logs are in {folder}", flush=True)
    figure = measure(folder, thinned(read_trace(args.trace)), case, args.trainer, args.overrides)
    is_trial = bool(args.overrides) or case != HOUR
    record(__file__, [figure], is_trial=is_trial)
    if not is_trial:
        draw()


if __name__ == "__main__":
    main()
