"""Play the hour of benchmarks.elasticity.spot in the simulation, with steps of few passes.

    python -m benchmarks.elasticity.simulated_hour TRACE

With short rows, AdamW's default batch has two passes on GPUs, and four on CPUs. The second was also played for real,
and so shows how far the simulation can be trusted. A pass takes 10 s, and a join 30 s. It takes a few seconds.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.elasticity.simulated_trace import JOIN_SECONDS, read_trace
from benchmarks.elasticity.spot import HOUR, thinned
from benchmarks.support.figures import Figure, record
from tests.support.simulation.trace import PASS_SECONDS, Change, TraceSimulation

RUNS = {"gpus": (2, 0), "gpus-delayed": (2, 1), "cpus": (4, 0)}
"""The passes of a step, and the delay."""


def measure(trace: list[Change], name: str) -> Figure:
    """Return the share of the hour's machine time in committed passes. Its first machines have joined before it."""
    first = 60 * HOUR.first
    last = 60 * HOUR.last
    is_there = {change.machine: change.is_added for change in trace if change.at <= first}
    changes = [Change(0.0, True, machine) for machine in filter(is_there.get, is_there)]
    changes += [change._replace(at=change.at - first + JOIN_SECONDS) for change in trace if first < change.at < last]
    end = last - first + JOIN_SECONDS
    played = TraceSimulation(changes, end, *RUNS[name], join_seconds=JOIN_SECONDS, tick=PASS_SECONDS).play()
    offered = sum((end - max(change.at, JOIN_SECONDS)) * (1 if change.is_added else -1) for change in changes)
    return Figure(name, used=PASS_SECONDS * sum(played.sizes) / offered)


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--trial", action="store_true", help="only print the figures")
    args = parser.parse_args()
    trace = thinned(read_trace(args.trace))
    record(__file__, (measure(trace, name) for name in RUNS), is_trial=args.trial)


if __name__ == "__main__":
    main()
