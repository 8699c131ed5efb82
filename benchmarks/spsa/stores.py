"""The four kinds of `memory` side by side, on loopback and on a slow link. It needs root and iproute2.

    python -m benchmarks.spsa.stores DATA [PART ...]

DATA is the folder of data sets. Two processes of one thread run in a network namespace of their own, without Ray. They
are two replicas (`resident`, `streamed`), or the two shards of one (`zero3`, `pipeline`). The slow link is that
namespace's loopback at 100 Mbit/s, which both directions share. Bytes are counted there, with their headers.

- steps: four passes of `calibrated` on SST-2, of 8 directions. All kinds run the same three steps in turn, after one to
  warm up.
- memory: the peak of the start and one pass of `calibrated` on SmolLM2-1.7B, without mapped files.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import psutil
from huggingface_hub import snapshot_download
from torch import distributed

from actors.protocol.messages import Item
from actors.replica.actor import ReplicaActor
from benchmarks.spsa.shards import sst2
from benchmarks.support.common import LARGER_MODEL, MODEL
from benchmarks.support.figures import Figure, compared, current_origin, paired, record
from zoray.schema import RunConfig
from zoray.shards.process_group import Rendezvous, join_process_group
from zoray.step.records import Kind

SHARDS = {"pipeline": 2, "resident": 1, "streamed": 1, "zero3": 2}
LINKS = {"loopback": "pfifo", "slow": "tbf rate 100mbit burst 256kb latency 100ms"}
REPEATS = 3
PASSES = 4
FILES = ["*.json", "model.safetensors"]


def folder_of(model: str) -> str:
    """Return the model's folder in the hub's cache."""
    return snapshot_download(model, allow_patterns=FILES)


def loaded(kind: str, keys: Mapping[str, Any]) -> ReplicaActor:
    """Return this process's replica or shard."""
    usual = {"model": folder_of(MODEL), "threads_per_replica": 1, "memory": {"kind": kind, "shards": SHARDS[kind]}}
    actor = ReplicaActor()
    actor.load("r0", RunConfig.model_validate({**usual, **keys}), "no-snapshots", distributed.get_rank() % SHARDS[kind])
    return actor


def join(actor: ReplicaActor, trainable_file: bytes | None) -> None:
    """Check a replica, and let it join at step 0."""
    actor.join(actor.handshake(trainable_file, by_row=True).header, bytes(32), {})


def run_passes(actor: ReplicaActor, passes: int, step: int) -> None:
    """Run this process's share of a step's first passes."""
    items = [Item(Kind.PASS, step, part) for part in range(passes)]
    actor.joined.run_items(
        items if actor.joined.config.memory.kind == "pipeline" else items[distributed.get_rank() :: 2], 0.0, None
    )


def in_turn(link: str, works: Mapping[str, Callable[[int], object]]) -> list[Figure]:
    """Return the seconds of each kind beside those of `resident`, and its megabytes."""
    if distributed.get_rank() == 0:
        subprocess.run(f"tc qdisc replace dev lo root {LINKS[link]}".split(), check=True)
    seconds: dict[str, list[float]] = {kind: [] for kind in works}
    sent: dict[str, list[float]] = {kind: [] for kind in works}
    for step in range(REPEATS):
        for kind, work in works.items():
            distributed.barrier()
            before = psutil.net_io_counters().bytes_sent
            started = time.perf_counter()
            work(step)
            distributed.barrier()
            seconds[kind].append(time.perf_counter() - started)
            sent[kind].append((psutil.net_io_counters().bytes_sent - before) / 1e6)
    return [
        Figure(f"{link}-{kind}", **paired(seconds[kind], seconds["resident"]), mb=statistics.mean(sent[kind]))
        for kind in works
    ]


def steps(data: Path) -> list[Figure]:
    """Time the passes of a step."""
    actors = {kind: loaded(kind, sst2(data) | {"directions": 128}) for kind in SHARDS}
    file = actors["pipeline"].make_trainable_file()
    for actor in actors.values():
        join(actor, file)
        run_passes(actor, 2, REPEATS)
    works = {kind: partial(run_passes, actor, PASSES) for kind, actor in actors.items()}
    return [figure for link in LINKS for figure in in_turn(link, works)]


def footprint(kind: str, data: Path) -> float:
    """Return this process's peak of MiB without mapped files."""
    process = psutil.Process()
    peak = 0

    def watch() -> None:
        nonlocal peak
        while True:
            sizes = process.memory_info()
            peak = max(peak, sizes.rss - sizes.shared)
            time.sleep(0.05)

    threading.Thread(target=watch, daemon=True).start()
    actor = loaded(kind, sst2(data) | {"model": folder_of(LARGER_MODEL), "trainable": {"calibrated": {"examples": 8}}})
    join(actor, actor.make_trainable_file())
    run_passes(actor, 1, 0)
    return peak / 2**20


def as_rank(address: str, size: int, work: Callable[[], Any], rank: int) -> Any:
    """Join the other processes, and call a function."""
    join_process_group(address, rank, size, accelerator=False)
    return work()


def in_processes(work: Callable[[], Any], size: int = 2) -> list[Any]:
    """Return the result of each rank."""
    subprocess.run(f"tc qdisc replace dev lo root {LINKS['loopback']}".split(), check=True)
    rendezvous = Rendezvous("127.0.0.1")
    with ProcessPoolExecutor(size, get_context("spawn")) as processes:
        return list(processes.map(partial(as_rank, rendezvous.address, size, work), range(size)))


def memory(data: Path) -> list[Figure]:
    """Compare the larger shard with a resident replica."""
    peaks = in_processes(partial(footprint, "pipeline", data))
    (whole,) = in_processes(partial(footprint, "resident", data), 1)
    return [Figure("peak", **compared(max(peaks), whole))]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=lambda path: Path(path).resolve())
    parser.add_argument("parts", nargs="*", default=["steps", "memory"])
    args = parser.parse_args()
    if not os.environ.get("IN_OWN_NETWORK"):
        for model in (MODEL, LARGER_MODEL) if "memory" in args.parts else (MODEL,):
            folder_of(model)
        os.environ.update(IN_OWN_NETWORK="1", HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1")
        os.execvp("unshare", ["unshare", "--net", *sys.orig_argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for part in args.parts:
        origin = current_origin()
        figures = memory(args.data) if part == "memory" else in_processes(partial(steps, args.data))[0]
        for figure in figures:
            figure.origin = origin
        record(__file__, figures)


if __name__ == "__main__":
    main()
