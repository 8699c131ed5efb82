"""What a step's sum costs each process, with reducers and with the coordinator alone, at the size of Llama-8B.

    python -m benchmarks.size.reducers

The coordinator, the transport and the reducers are the real ones, on a head and four more raylets. Replicas sleep, and
send messages of real size. Those of a raylet share one process, because a small machine has no room for 64. Slopes are
not checked. Bytes are those that the kernel has counted on each process's TCP sockets, which needs `ss`.

About half of the coordinator's CPU time is in Ray's threads. Part of the rest follows the wall time, which is long
where five raylets share few cores.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import subprocess
import tempfile
import threading
import time
from collections import Counter
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import psutil
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster.claims import ClaimedReplicaActor
from actors.cluster.pool import CALL_OPTIONS, ReplicaPool
from actors.cluster.ray_transport import RayTransport
from actors.coordinator.coordinator import Coordinator
from actors.protocol.messages import Reply, StepRecord
from actors.protocol.wire import decode_request, encode_reply
from actors.transport.records import HandshakeReply, is_record
from benchmarks.size.throughput import IdleReplicas
from benchmarks.support.common import ROOT, sized
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.raylets import Raylets
from zoray import __version__
from zoray.ledger.commits import SLOPE_BLOCK
from zoray.run.folder import RunFolder
from zoray.run.identity import Identity, _config_digest, code_digest
from zoray.schema import RunConfig
from zoray.step.records import EncodedGradient, Kind, PassResult

MACHINES = 4
WARM_UP = 2
PASS_SECONDS = sized(2.0, 0.5)
BLOCK_BYTES = 33

BLOCKS_PER_RANK = 32 * (9 * 4096 + 2 * 1024 + 3 * 14336) // SLOPE_BLOCK
"""Layers times the inputs and outputs of a layer's seven matrices, in blocks."""


class SleepingReplicas(IdleReplicas):
    """The replicas of one machine, each in a thread."""

    def __init__(self, introduction: HandshakeReply, blocks: int) -> None:
        super().__init__(introduction)
        rng = np.random.default_rng(0)
        usual = rng.integers(76, 92, blocks)
        self._passes = []
        for number in range(4):
            scales = (usual + rng.integers(-2, 3, blocks)).astype(np.uint8).tobytes()
            sketches = EncodedGradient(1000 + 100 * number, scales, rng.bytes(blocks * (BLOCK_BYTES - 1)))
            result = PassResult((), 0.0, 1.0, sketches=sketches, gradient_rms=1.0)
            self._passes.append(encode_reply(Reply("", None, result)))
        self._copying = threading.Lock()  # one at a time, or their copies would fill the memory
        self._awake = SimpleNamespace(serve=self._reply)

    def serve(self, epoch: int, data: bytes, **order: int) -> bytes:
        """See `ReplicaServer`."""
        _sleep(data)
        return self._reply(epoch, data)

    def serve_large(self, epoch: int, request: bytes, *arguments: Any, **order: int) -> Any:
        """See `ClaimedReplicaActor`."""
        _sleep(request)
        with self._copying:
            return ClaimedReplicaActor.serve_large(self._awake, epoch, request, *arguments)

    def _reply(self, epoch: int, data: bytes) -> bytes:
        if _is_pass(data):
            return self._passes[decode_request(data[:32])[0].part % len(self._passes)]
        return super().serve(epoch, data if is_record(data) else data[:32])


def _is_pass(data: bytes) -> bool:
    return not is_record(data) and decode_request(data[:32])[0].kind is Kind.PASS


def _sleep(request: bytes) -> None:
    time.sleep(PASS_SECONDS * _is_pass(request))


class SharedProcesses(ReplicaPool):
    """Gives all replicas of a machine the same process. No fork server is started."""

    def __init__(self, replicas: int, *arguments: Any) -> None:
        super().__init__(keep=False)
        self.fork_servers = SimpleNamespace(start=lambda _: None, is_ready=lambda _: True, runtime_env=lambda _: {})

        @cache
        def take(node: str) -> Any:
            place = NodeAffinitySchedulingStrategy(node, soft=False)
            options = {"num_cpus": 0, "max_concurrency": replicas, "scheduling_strategy": place, **CALL_OPTIONS}
            return ray.remote(SleepingReplicas).options(**options).remote(*arguments)

        self.take = lambda node, *_: take(node)

    def give_back(self, *_: Any, healthy: bool) -> None:
        """It ends with the job."""


class Cost(NamedTuple):
    """Seconds and bytes of a step. The keys are a machine's number, 0 for the head, and a kind of process."""

    seconds: float
    cpu: Counter[tuple[int, str]]
    received: Counter[tuple[int, str]]
    head: bytes = b""


def used_so_far(machines: list[int]) -> Cost:
    """Return the CPU time and the received bytes of this process and of those below each of these."""
    received = Counter[int]()
    sockets = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout
    for pid, count in re.findall(r"pid=(\d+).*?bytes_received:(\d+)", sockets):
        received[int(pid)] += int(count)
    cost = Cost(time.perf_counter(), Counter(), Counter())
    cost.received[0, "coordinator"] = received[psutil.Process().pid]
    for number, machine in enumerate(machines):
        for process in psutil.Process(machine).children(recursive=True):
            try:
                title = " ".join(process.cmdline())
                seconds = sum(process.cpu_times()[:2])
            except psutil.Error:
                continue
            kind = "reducer" if "::Reducer" in title else "replicas" if "::Sleeping" in title else "Ray"
            cost.cpu[number, kind] += seconds
            cost.received[number, kind] += received[process.pid]
    return cost


def train(address: str, machines: list[int], replicas: int, blocks: int, steps: int, has_reducers: bool) -> Cost:
    """Run the coordinator in this process, and return the mean cost of a step after the first few."""
    if not has_reducers:
        RayTransport.reducer_hosts = lambda *_: None
    marks: list[Cost] = []

    class Measured(Coordinator):
        async def report(self, record: StepRecord) -> None:
            await super().report(record)
            if record.step + 1 in (WARM_UP, WARM_UP + steps):
                assert record.replicas == replicas
                before = time.process_time()
                cost = used_so_far(machines)
                cost.cpu[0, "coordinator"] = before if marks else time.process_time()  # without this measurement
                marks.append(cost._replace(head=record.update.commit.hash))

    async def run(coordinator: Coordinator) -> None:
        await coordinator.prepare()
        while any(place.phase.value != "active" for place in coordinator.fleet.members.replicas.values()):
            await asyncio.sleep(0.1)
        placed = Counter(place.node for place in coordinator.fleet.members.replicas.values())
        assert list(placed.values()) == [replicas // MACHINES] * MACHINES, placed
        fleet = coordinator.fleet
        reducers = fleet.reducers
        while reducers.split_sum and len(getattr(reducers.cut, "borders", ())) <= MACHINES:  # until all have started
            reducers.follow_step(fleet.members, 0, replicas)
            await asyncio.sleep(0.1)
        finish = await coordinator.run()
        assert finish.reason == "done", finish

    with ray.init(address, log_to_driver=False, logging_level="ERROR"), tempfile.TemporaryDirectory() as folder:
        keys = {"optimizer": "adamw", "batch_size": replicas, "per_pass_batch_size": 1, "learning_rate": 1e-4}
        keys |= {"replicas": replicas, "max_steps": WARM_UP + steps, "output_dir": folder, "check_share": 0}
        config = RunConfig.model_validate({"model": "none", "task": {"kind": "causal_lm", "train": "none"}, **keys})
        identity = Identity(__version__, code_digest(), _config_digest(config), "", "", "", {})
        header = {"identity": {"proof": {}}, "sketches": [[blocks, SLOPE_BLOCK, 1.0]]}
        pool = SharedProcesses(replicas, HandshakeReply(identity, header, 1, 1, 0, 1.0, (), "here", ()), blocks)
        asyncio.run(run(Measured(config, str(RunFolder.create(config, Path(folder).name).path), pool=pool)))
    first, last = marks
    print(f"{replicas} replicas {'with' if has_reducers else 'without'} reducers are measured", flush=True)

    def per_step(before: Counter[Any], after: Counter[Any]) -> Counter[Any]:
        return Counter({key: (after[key] - before[key]) / steps for key in after})

    seconds = (last.seconds - first.seconds) / steps
    return Cost(seconds, per_step(first.cpu, last.cpu), per_step(first.received, last.received), last.head)


class RoomyRaylets(Raylets):
    """Raylets with object stores that have room for a step."""

    def __init__(self, head_store: int, store: int) -> None:
        super().__init__()
        self._stores = {True: head_store, False: store}

    def _start(self, *words: str, hidden: Path | None = None) -> psutil.Process:
        # Raylets that choose ports from one range give two workers the same.
        ports = ("--min-worker-port=0", "--max-worker-port=0")
        store = max(10**8, self._stores["--head" in words])
        return super()._start(*words, *ports, f"--object-store-memory={store}", hidden=hidden)


def on_head(cost: Cost) -> float:
    """Return the bytes that the coordinator receives, itself or through the head's raylet."""
    return sum(count for (machine, _), count in cost.received.items() if machine == 0)


def for_the_sum(cost: Cost, commit: int) -> float:
    """Return the most bytes that a machine receives beyond the commit, which its replicas need in any case."""
    kinds = ("Ray", "reducer")
    return max(sum(cost.received[machine, kind] for kind in kinds) for machine in range(1, MACHINES + 1)) - commit


def cost_figure(key: str, cost: Cost, commit: int) -> Figure:
    """Return the coordinator's costs, and the CPU time of each kind of process on the machine where it is highest."""
    workers = range(1, MACHINES + 1)
    most = {kind: max(cost.cpu[machine, kind] for machine in workers) for kind in ("reducer", "replicas", "Ray")}
    return Figure(
        key,
        coordinator_cpu=cost.cpu[0, "coordinator"],
        received_commits=on_head(cost) / commit,
        seconds=cost.seconds,
        head_ray_cpu=cost.cpu[0, "Ray"],
        reducer_cpu=most["reducer"],
        replicas_cpu=most["replicas"],
        raylet_cpu=most["Ray"],
    )


def measure(rank: int, many: int, few: int, steps: int) -> list[Figure]:
    """Run many and few replicas with reducers, and many without."""
    blocks = rank * BLOCKS_PER_RANK
    commit = blocks * BLOCK_BYTES
    with RoomyRaylets(2 * many * commit, 2 * (1 + many // MACHINES) * commit) as raylets:
        machines = [raylets.head.pid, *(raylets.add(many // MACHINES).pid for _ in range(MACHINES))]
        cases = ((many, True), (few, True), (many, False))
        split, small, alone = (raylets.as_driver(train, machines, n, blocks, steps, has) for n, has in cases)
    assert split.head == alone.head
    shares = [for_the_sum(cost, commit) * MACHINES / replicas for cost, replicas in ((split, many), (small, few))]
    share = Figure("share", **compared(shares[0] / 1e6, shares[1] / 1e6), commit_mb=commit / 1e6)
    return [cost_figure("split", split, commit), cost_figure("alone", alone, commit), share]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rank", type=int, default=16)
    parser.add_argument("--replicas", type=int, nargs=2, default=(64, 8), metavar=("MANY", "FEW"))
    parser.add_argument("--steps", type=int, default=4)
    options = parser.parse_args()
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    os.environ["OMP_NUM_THREADS"] = "1"  # as Ray sets it for a coordinator
    is_trial = options.rank != parser.get_default("rank") or tuple(options.replicas) != parser.get_default("replicas")
    record(__file__, measure(options.rank, *options.replicas, options.steps), is_trial=is_trial)


if __name__ == "__main__":
    from benchmarks.size import reducers as reducers  # workers must find the replicas' class under the module's name

    reducers.main()
