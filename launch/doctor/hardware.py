"""What a trial replica measures: its device, and how long a step takes beside plain passes over the same rows.

Each check returns what it has seen, or raises a `ZorayError` with what to do.
"""

from __future__ import annotations

import math
import platform
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import distributed

from launch.doctor.timing import timed
from launch.terminal import console
from zoray.errors import NumericsError, ResourceError
from zoray.ledger.commits import SketchUpdate, float32, make_commit
from zoray.model.forward.batch import Batch
from zoray.model.replica import Replica
from zoray.shards.zero3 import Zero3
from zoray.spsa.directions import Directions, make_layout
from zoray.spsa.update.apply import apply_commits, kernel_fault
from zoray.spsa.update.digest import tensor_digest
from zoray.spsa.update.reference import Shard
from zoray.step.batches import StoredFeatures
from zoray.step.records import Kind, PassResult, Step
from zoray.step.step import Committer, Worker
from zoray.system.devices import driver_cuda_version, has_bfloat16, require_driver, require_gpu

_UPDATE_DIGEST = 0xF2A808B8FC56F74D
"""Digest of the weights after `check_cpu_update`. The update is exact, so every correct machine gets it."""

_GATHERED_BYTES = 16 << 20
"""Bytes that each process contributes to the all-gather that is timed."""

_BROKEN = "do not train on this machine; if it happens on others too, report it"


_PASSES = 3
"""Number of passes that are run. The others are taken to last as long."""

_REPEATS = 3
_REPEAT_BELOW = 0.5
"""Seconds below which work is repeated. Its best time counts."""


def check_driver() -> str:
    """Check that the NVIDIA driver is new enough for this torch."""
    require_driver()
    version = driver_cuda_version()
    if version is None:
        return f"ROCm {torch.version.hip}"
    return f"it runs CUDA up to {version[0]}.{version[1]}, and torch is built for {torch.version.cuda}"


def check_device(device: str) -> str:
    """Check that the device multiplies two matrices correctly."""
    if device == "cuda":
        require_gpu()
    factor = (torch.arange(256 * 256) % 7 - 3).view(256, 256)
    on_device = factor.to(device, torch.float32)
    if not torch.equal((on_device @ on_device).cpu().long(), factor @ factor):
        raise NumericsError("A product of two small integer matrices is wrong.", advice=_BROKEN)
    if device == "cpu":
        return f"CPU, {platform.machine()} with {torch.backends.cpu.get_cpu_capability()}"
    major, minor = torch.cuda.get_device_capability()
    free, total = torch.cuda.mem_get_info()
    return (
        f"{torch.cuda.get_device_name()}, compute capability {major}.{minor}, "
        f"{'with' if has_bfloat16() else 'without'} bfloat16, {console.size(free)} of {console.size(total)} free"
    )


def check_cpu_update() -> str:
    """Check that the CPU applies a known commit to known weights with the known result."""
    dtypes = {"a": torch.float32, "b": torch.bfloat16, "c": torch.float16, "sketched": torch.bfloat16}
    weights = {name: torch.ones(96, 192, dtype=dtype) for name, dtype in dtypes.items()}
    directions = Directions(make_layout(weights), 0)
    eta = float32(1.2345e-4)
    sketches = SketchUpdate(((0, 0),) * 3 + ((10, 12),), (0.0,) * 3 + (eta,), bytes(range(120)))
    commit = make_commit(0, eta, float32(0.999), 1.0, range(-127, 128), bytes(32), sketches=sketches)
    apply_commits(directions, [Shard(spec, weights[spec.name].view(-1)) for spec in directions.layout.specs], [commit])
    digest = sum(tensor_digest(name, values) for name, values in weights.items()) % 2**64
    if digest != _UPDATE_DIGEST:
        what = f"A known update gives the digest {digest:016x}, not {_UPDATE_DIGEST:016x}."
        raise NumericsError(what, advice=_BROKEN)
    return "a known update gives the known bits"


def check_kernels(dtype: str) -> str:
    """Check that both update kernels compile for this GPU, and give the CPU's bits."""
    device = torch.device("cuda", torch.cuda.current_device())
    for sketched in (False, True):
        fault = kernel_fault(device, getattr(torch, dtype), sketched)
        if fault:
            what = f"Updates would be correct, but dozens of times as slow, because Triton fails: {fault}."
            advice = "install a C compiler and Python's headers, and the Triton that torch names"
            raise ResourceError(what, advice=advice)
    return f"both give the CPU's bits in {dtype}"


def check_collective(device: str) -> str:
    """Check that an all-gather, as for each sharded block, brings every part. All processes must call this."""
    size = distributed.get_world_size()
    part = torch.full((_GATHERED_BYTES // 4,), float(distributed.get_rank()), device=device)
    parts = [torch.empty_like(part) for _ in range(size)]
    for _ in range(2):  # the first one connects
        started = time.perf_counter()
        distributed.all_gather(parts, part)
        if device == "cuda":
            torch.cuda.synchronize()
        seconds = time.perf_counter() - started
    if not all(bool((values == rank).all()) for rank, values in enumerate(parts)):
        raise NumericsError("An all-gather brings wrong values.", advice="try NCCL_P2P_DISABLE=1, and report it")
    speed = (size - 1) * _GATHERED_BYTES / seconds / 1e9
    return f"{distributed.get_backend()} gathers from {size} processes at {speed:.2g} GB/s"


def check_prefetch(worker: Worker) -> str:
    """Check that a sharded pass has the same result with prefetch and without. All processes must call this."""
    memory = worker.replica.memory
    assert isinstance(memory, Zero3)

    def result(prefetches: bool) -> tuple[str, object]:
        memory.prefetches = prefetches
        message = worker.run_pass(0, 0)
        return repr(message), message.sketches  # as text, because NaN differs from itself

    without, again, ahead = [result(prefetches) for prefetches in (False, False, True)]
    if memory.total(int(without != again)):
        what = "Two equal passes without prefetch have different results, so the prefetch cannot be checked."
        raise NumericsError(what, advice="check with a task whose rewards and tools have no randomness")
    if memory.total(int(without != ahead)):
        what = "A pass has another result if blocks are gathered ahead of their use."
        raise NumericsError(what, where="memory", advice="use streamed replicas on this machine, and report it")
    return "a pass has the same bits as without it"


def time_worker(worker: Worker, learning_rate: float) -> str:
    """Run a step's first passes and two updates. All processes of a sharded replica must call this.

    Raises:
        NumericsError: The loss is not finite.
    """
    replica = worker.replica
    committer = Committer(worker.recipe)
    results: dict[int, PassResult] = {}
    kinds: list[str] = []

    def measure(part: int) -> None:
        results[part] = worker.run_pass(0, part)

    def plain_pass(batches: Sequence[Batch]) -> None:
        # Each direction of a linear probe has all its examples, and no pass holds a copy of them for each.
        for part in [[batch] for batch in batches] if isinstance(worker.data, StoredFeatures) else [batches]:
            kinds.append(worker.recipe.estimator.plain_pass(replica, part))

    def update() -> None:
        # The passes that were not run repeat the last one that was.
        last = results[len(results) - 1]
        of_step = [
            results.get(part) or replace(last, slopes=last.slopes[: len(members)])
            for part, members in enumerate(committer.passes)
        ]
        replica.apply(committer.commit(Step(replica.step, learning_rate), of_step).commit)
        replica.memory.free_copies()  # a streamed replica would put the update off

    passes = 0.0
    plain = 0.0
    for part in range(min(_PASSES, len(committer.passes))):
        passes += _seconds(replica, partial(measure, part))
        plain += _seconds(replica, partial(plain_pass, worker.data.of_pass(0, part)))
    if not all(math.isfinite(result.loss) for result in results.values()):
        raise NumericsError("The loss of the first step is not finite.", advice="try dtype bfloat16 or float32")
    update()  # the first one compiles the kernels
    update_seconds = _seconds(replica, update)
    memory = replica.memory
    rounds: float = math.ceil(len(committer.passes) / memory.lanes)
    if memory.runs_jointly and Kind.PASS in worker.swept:  # the shards work on consecutive passes
        rounds = (rounds + memory.size - 1) / memory.size
    scale = rounds / len(results)
    step = scale * passes + update_seconds
    ratio = step / (scale * plain)
    return f"{step:.3g} s on one replica, {ratio:.2f} times its plain {kinds[0]} ({scale * plain:.3g} s)"


def _seconds(replica: Replica, work: Callable[[], None]) -> float:
    best = math.inf
    for _ in range(_REPEATS):
        best = min(best, timed(work)[1])
        if replica.memory.total(int(best > _REPEAT_BELOW)):  # all processes of the replica stop together
            break
    return best
