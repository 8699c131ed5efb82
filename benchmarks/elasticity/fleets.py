"""Play large, mixed and faulty fleets against the real coordinator, on virtual time.

    python -m benchmarks.elasticity.fleets [--parts speeds size faults] [--trial]

The scenarios are those of tests/support/simulation/fleets.py and kubernetes.py. Only `size` measures real time: the CPU
time of the coordinator, without Ray's calls, the simulator and garbage collection. All parts take about five minutes.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from benchmarks.support.common import sized
from benchmarks.support.figures import Figure, compared, record
from tests.support.simulation import fleets
from tests.support.simulation.kubernetes import a_gpu_that_fails_its_loads

SIZES = sized((64, 256, 1024), (8,))
MACHINES = sized(128, 16)
JOINED_REPLICAS = sized(256, 8)
BAD_GPU_SECONDS = sized(7200.0, 120.0)


def speeds() -> Iterator[Figure]:
    """Measure the share of the possible throughput."""
    cases = [(16, fleets.GROW, 10.0, 1.5), (4, fleets.GROW, 1.0, 2.2), (4, 4, 10.0, 1.4)]
    yield Figure("slower", least=min(fleets.with_a_slower_machine(*case) for case in cases))
    yield Figure("unlike", share=fleets.unlike_speeds())
    yield Figure("pipelines", step=fleets.backprop_on_pipelines(), busy=fleets.spsa_on_pipelines())
    yield Figure("far", plain=fleets.far_away(0), delayed=fleets.far_away(1))
    yield Figure("losses", plain=fleets.a_loss_each_minute(0, MACHINES), delayed=fleets.a_loss_each_minute(1, MACHINES))


def size() -> Iterator[Figure]:
    """Measure the coordinator's CPU seconds."""
    yield Figure("join", **compared(*fleets.cost_of_a_join(JOINED_REPLICAS)))
    for replicas in SIZES:
        start, step, join, status = fleets.coordinators_cost(replicas)
        yield Figure(f"cost-{replicas}", start=start, step=step, join=join, status=status)


def faults() -> Iterator[Figure]:
    """Measure what one bad GPU costs in two hours."""
    for machines in (1, 2):
        share, world = fleets.one_bad_gpu(machines, seconds=BAD_GPU_SECONDS)
        yield Figure(f"bad-gpu-{machines}", share=share, rewinds=world.coordinator.state.counters.rewinds)
    job = a_gpu_that_fails_its_loads()
    healthy = sum(pod.node not in job.cluster.bad_nodes for pod in job.cluster.deleted)
    yield Figure("bad-pod", failed_starts=job.failed_starts, healthy_deleted=healthy)


def main() -> None:
    """Measure, and record the figures."""
    parts = {part.__name__: part for part in (speeds, size, faults)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--trial", action="store_true", help="only print the figures")
    args = parser.parse_args()
    for name in args.parts:
        record(__file__, parts[name](), is_trial=args.trial)


if __name__ == "__main__":
    main()
