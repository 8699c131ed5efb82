"""Play a trace of spot machines in the simulation, and measure the share of their time that went into committed passes.

    python -m benchmarks.elasticity.simulated_trace TRACE [--cases growing fixed delayed]

TRACE has lines such as `60000,remove,node3`: milliseconds, `add` or `remove`, and a machine that is added only once.
The coordinator's loop and its decisions are the real ones, with the default checks. Each machine has one replica, and a
pass takes 10 s. A machine that is removed falls silent, and Ray lists it for another minute. The network and the sum
take next to no time. The run must end in the ledger that its batch sizes give without any fault.

`growing` has `grow: replicas`. `fixed` has a pass for each machine of the trace's peak, and `delayed` also `delay: 1`.
Each case takes a minute or two for ten hours of 32 machines.
"""

from __future__ import annotations

import argparse
import csv
import statistics
from itertools import accumulate
from pathlib import Path

from benchmarks.support.figures import Figure, record
from tests.support.simulation.trace import PASS_SECONDS, Change, TraceSimulation

CASES = ("growing", "fixed", "delayed")
JOIN_SECONDS = 30.0


def read_trace(path: Path) -> list[Change]:
    """Return the changes of a trace, in seconds."""
    with path.open(newline="") as file:
        return [Change(int(milliseconds) / 1000, verb == "add", name) for milliseconds, verb, name in csv.reader(file)]


def measure(trace: list[Change], case: str, join_seconds: float) -> Figure:
    """Play one case to its end."""
    end = trace[-1].at
    peak = max(accumulate(1 if change.is_added else -1 for change in trace))
    passes = None if case == "growing" else peak
    played = TraceSimulation(
        trace, end, passes, delay=int(case == "delayed"), join_seconds=join_seconds, tick=PASS_SECONDS
    ).play()
    offered = sum((end - change.at) * (1 if change.is_added else -1) for change in trace)
    with_loss = [
        played.step_seconds(change.at) for change in trace if not change.is_added and change.at < played.times[-1]
    ]
    return Figure(
        case,
        used=PASS_SECONDS * sum(played.sizes) / offered,
        machines=peak,
        hours=end / 3600,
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
