"""A step of 8 workers over links of 10 Mbit/s, beside DDP's.

    python -m benchmarks.speed.slow_link --steps 24

Each worker has a network namespace and a raylet, and so has the coordinator. All links are limited in both directions.
A worker sleeps 4 s in each step, and its messages and gradients are those of SmolLM2-135M's adapter at r = 8. Zoray has
the defaults of `optimizer: adamw`, so it sends 2 bits a weight, and checks passes. DDP sends float16 beside its
backward pass, with the best of three sizes of buckets. It needs root and iproute2, and takes about 20 minutes.

DDP's gradients are not delayed. So few steps may have no check of slopes.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from benchmarks.support.common import ROOT
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.namespaces import address, hosts, python_on, ray_cluster, traffic
from benchmarks.support.sleeping import LAYERS, WEIGHTS_PER_RANK, sleeping_replicas, train
from launch.runtime.cluster import connect

HEAD = 1
MEGABITS = 10
SECONDS = 4.0
RANK = 8

WARM_UP = 4
ENDING = 2
"""Zoray's steps that are not timed: the first fill the pipeline, and the last empty it."""

BUCKET_MB = (0.3, 1.0, 2.5)
"""One, four and nine layers. With the default of 25, nothing would be sent before the backward pass has ended."""

DDP_WARM_UP = 2
"""DDP orders its buckets after the first step."""


class Moment(NamedTuple):
    """The end of a step, and the bytes that each host has sent and received until then."""

    time: float
    traffic: dict[int, tuple[int, int]]


class Steps(NamedTuple):
    """The mean seconds of some steps, and the megabytes that each host has sent and received in one."""

    seconds: float
    megabytes: dict[int, tuple[float, float]]

    @classmethod
    def between(cls, moments: Sequence[Moment]) -> Steps:
        """Return the steps from the first of these moments to the last."""
        first, *_, last = moments
        count = len(moments) - 1
        megabytes = {
            host: ((sent - first.traffic[host][0]) / count / 1e6, (received - first.traffic[host][1]) / count / 1e6)
            for host, (sent, received) in last.traffic.items()
        }
        return cls((last.time - first.time) / count, megabytes)

    def links(self, numbers: Sequence[int]) -> list[float]:
        """Return the most megabytes that one of these hosts has sent, and the most that one has received."""
        return [max(direction) for direction in zip(*(self.megabytes[host] for host in numbers), strict=True)]


def follow(process: psutil.Popen) -> list[Moment]:
    """Return the moments at which a process reports a step, once it has ended."""
    moments = [Moment(time.monotonic(), traffic()) for line in process.stdout if line == "step\n"]
    if process.wait():
        raise RuntimeError("the training has failed")
    return moments


def coordinate(folder: Path, workers: int, steps: int, delay: int) -> None:
    """Be the coordinator, on the head, and print a line for each commit."""
    connect()
    with sleeping_replicas(RANK, SECONDS, SECONDS):
        asyncio.run(train(folder, workers, WARM_UP + steps + ENDING, delay, False, lambda: print("step")))


def zoray_steps(folder: Path, workers: Sequence[int], steps: int, delays: Sequence[int]) -> Iterator[Steps]:
    """Train with each delay, on one cluster."""
    with ray_cluster(HEAD, workers) as cluster:
        os.environ["RAY_ADDRESS"] = cluster
        for delay in delays:
            options = [f"--coordinate={folder}", f"--workers={len(workers)}", f"--steps={steps}", f"--delays={delay}"]
            with python_on(HEAD, "benchmarks.speed.slow_link", *options) as coordinator:
                moments = follow(coordinator)
            yield Steps.between(moments[WARM_UP - 1 : -ENDING])


def ddp_steps(workers: Sequence[int], steps: int) -> dict[float, Steps]:
    """Train with each size of buckets."""
    length = DDP_WARM_UP + steps
    sizes = [len(workers), LAYERS, WEIGHTS_PER_RANK * RANK, SECONDS, length, *BUCKET_MB]
    with ExitStack() as stack:
        ranks = [
            stack.enter_context(
                python_on(
                    host, "benchmarks.support.ddp_peer", f"{address(workers[0])}:29500", *map(str, [rank, *sizes])
                )
            )
            for rank, host in enumerate(workers)
        ]
        moments = follow(ranks[0])
    starts = range(0, len(moments), length)
    timed = (moments[start + DDP_WARM_UP - 1 : start + length] for start in starts)
    return dict(zip(BUCKET_MB, map(Steps.between, timed), strict=True))


def figures(zoray: dict[int, Steps], ddp: dict[float, Steps], workers: Sequence[int]) -> Iterator[Figure]:
    """Yield the times of Zoray's steps by delay, relative to DDP's best, and the bytes of both."""
    best = min(ddp.values(), key=lambda steps: steps.seconds)
    for delay, steps in zoray.items():
        yield Figure(
            f"delay-{delay}",
            **compared(steps.seconds, best.seconds),
            worker_mb=steps.links(workers),
            coordinator_mb=steps.links([HEAD]),
            ddp_mb=best.links(workers),
        )


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--steps", type=int, default=36, help="timed steps of Zoray; DDP has a sixth as many, or 2")
    parser.add_argument("--delays", type=int, nargs="+", default=[1, 0])
    parser.add_argument("--coordinate", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.coordinate:
        coordinate(args.coordinate, args.workers, args.steps, args.delays[0])
        return
    workers = range(HEAD + 1, HEAD + 1 + args.workers)
    with TemporaryDirectory() as name, hosts([HEAD, *workers], MEGABITS):
        os.environ.update(OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="eth0", PYTHONPATH=str(ROOT))
        os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex(16), RAY_TMPDIR=name)
        os.environ.update(RAY_USAGE_STATS_ENABLED="0")
        zoray = dict(zip(args.delays, zoray_steps(Path(name), workers, args.steps, args.delays), strict=True))
        ddp = ddp_steps(workers, max(2, args.steps // 6))
    record(__file__, figures(zoray, ddp, workers), is_trial=args.workers != parser.get_default("workers"))


if __name__ == "__main__":
    main()
