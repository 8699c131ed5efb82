"""Play a trace of spot machines in the simulation, and measure the share of their time that went into committed passes.

    python -m benchmarks.elasticity.simulated_trace TRACE [--cases growing fixed delayed hour-growing hour-default]

TRACE has lines such as `60000,remove,node3`: milliseconds, `add` or `remove`, and a machine that is added only once.
The coordinator's loop and its decisions are the real ones, with the default checks. Each machine has one replica, and a
pass takes 10 s. A machine that is removed falls silent, and Ray lists it for another minute. The network and the sum
take next to no time. The run must end in the ledger that its batch sizes give without any fault.

`growing` has `grow: replicas`. `fixed` has a pass for each machine of the trace's peak, and `delayed` also `delay: 1`.
Each case takes a minute or two for ten hours of 32 machines.

`hour-growing` and `hour-default` play only the machines and the hour of benchmarks.elasticity.spot. As there, the clock
starts when the first machines all work. `hour-default` has the fixed batch of `optimizer: adamw`, which is four passes.
"""

from __future__ import annotations

import argparse
import csv
import statistics
from bisect import bisect
from itertools import accumulate
from pathlib import Path

from benchmarks.support.figures import Figure, record
from tests.support.simulation.trace import PASS_SECONDS, Change, TraceSimulation
from zoray._core.schema import RunConfig

CASES = ("growing", "fixed", "delayed", "hour-growing", "hour-default")
JOIN_SECONDS = 30.0

EVERY = 4
HOUR = (398, 458)
"""The minutes of the trace that benchmarks.elasticity.spot plays."""


def read_trace(path: Path) -> list[Change]:
    """Return the changes of a trace, in seconds."""
    with path.open(newline="") as file:
        return [Change(int(milliseconds) / 1000, verb == "add", name) for milliseconds, verb, name in csv.reader(file)]


def thinned(trace: list[Change]) -> list[Change]:
    """Return the changes of every fourth machine, in the order of their arrival."""
    kept = list(dict.fromkeys(change.machine for change in trace))[EVERY - 1 :: EVERY]
    return [change for change in trace if change.machine in kept]


def hour_of(trace: list[Change], start: float) -> list[Change]:
    """Return the changes of `HOUR`, moved so that it begins at `start`. Its first machines are added at 0."""
    first, last = (60 * minute for minute in HOUR)
    is_there = {change.machine: change.is_added for change in trace if change.at <= first}
    later = [change._replace(at=change.at - first + start) for change in trace if first < change.at < last]
    return [*(Change(0.0, True, machine) for machine in is_there if is_there[machine]), *later]


def default_passes() -> int:
    """Return the number of passes in a step of AdamW, if the run file says nothing of the batch."""
    keys = {"model": "any", "task": {"kind": "causal_lm", "train": "any"}, "optimizer": "adamw", "max_steps": 1}
    return len(RunConfig.model_validate(keys).passes)


def measure(trace: list[Change], case: str, join_seconds: float) -> Figure:
    """Play one case to its end."""
    start = 0.0
    end = trace[-1].at
    if case.startswith("hour"):
        start = join_seconds + 3 * PASS_SECONDS
        end = start + 60 * (HOUR[1] - HOUR[0])
        trace = hour_of(thinned(trace), start)
    peak = max(accumulate(1 if change.is_added else -1 for change in trace))
    passes = {"fixed": peak, "delayed": peak, "hour-default": default_passes()}.get(case)
    played = TraceSimulation(
        trace, end, passes, delay=int(case == "delayed"), join_seconds=join_seconds, tick=PASS_SECONDS
    ).play()
    offered = sum((end - max(start, change.at)) * (1 if change.is_added else -1) for change in trace)
    with_loss = [
        played.step_seconds(change.at) for change in trace if not change.is_added and change.at < played.times[-1]
    ]
    return Figure(
        case,
        used=PASS_SECONDS * sum(played.sizes[bisect(played.times, start) :]) / offered,
        machines=peak,
        hours=(end - start) / 3600,
        losses=len(with_loss),
        step=statistics.median(map(played.step_seconds, played.times[:-1])),
        step_with_loss=statistics.median(with_loss) if with_loss else None,
        longest_with_loss=max(with_loss, default=None),
    )


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--join-seconds", type=float, default=JOIN_SECONDS)
    parser.add_argument("--trial", action="store_true", help="only print the figures")
    args = parser.parse_args()
    trace = read_trace(args.trace)
    figures = (measure(trace, case, args.join_seconds) for case in args.cases)
    record(__file__, figures, is_trial=args.trial or args.join_seconds != JOIN_SECONDS)


if __name__ == "__main__":
    main()
