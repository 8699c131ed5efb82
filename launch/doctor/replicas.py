"""Trial replicas: each machine takes part in one, which goes through the checks in the order of a replica's start."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain
from typing import Any

import psutil
import ray

from actors.cluster.machines import no_room
from actors.cluster.pool import ReplicaPool
from actors.replica.actor import ReplicaActor
from actors.transport.link import gpus_to_share
from actors.transport.records import HandshakeReply
from launch.doctor.machines import Machine, await_reply, check_machines, suitable_machines
from launch.doctor.report import Report, shareable
from launch.doctor.sample import is_sample, with_local_sample
from launch.terminal.run_time import RunTime
from zoray.errors import ResourceError, ZorayError
from zoray.ledger.header import Header
from zoray.plurals import counted
from zoray.run.interim import interim_steps
from zoray.schema import RunConfig

_TIMEOUT = 300.0
"""Seconds for a check that loads no model."""

_MODEL_TIMEOUT = 3600.0
"""Seconds for a check that may download a model, or start vLLM."""

_PARTS_OF_START = ("driver", "device", "model", "self-check", "CUDA graphs")
"""The checks that do what a replica's start does. The first of them waits for the process to import torch."""

_NETWORK_ADVICE = (
    "let the workers reach each other on all ports; name the interface in NCCL_SOCKET_IFNAME or GLOO_SOCKET_IFNAME; "
    "NCCL_DEBUG=INFO on the workers shows more"
)


@dataclass(frozen=True, slots=True)
class _Check:
    """One check of a trial replica.

    Attributes:
        run: Function that runs the check, and returns what it has seen.
        why_not: Reason why the check does not apply, if it does not.
        is_needed: Whether the checks after it cannot run if it fails.
    """

    name: str
    run: Callable[[], Awaitable[str]]
    why_not: str | None = None
    is_needed: bool = True


@dataclass(slots=True)
class FirstReplica:
    """What the first replica decides for all others, as in a run.

    Attributes:
        start_seconds: Time that this command took to start and to reach Ray, as `zoray train` would.
        rooms: Number of processes that fit on each machine, in descending order.
    """

    dtype: str = "auto"
    trainable_files: list[bytes] = field(default_factory=list)
    reply: HandshakeReply | None = None
    machine: str = ""
    start_seconds: float = 0.0
    rooms: list[int] = field(default_factory=list)


async def check_cluster(config: RunConfig, embedded: bool, report: Report) -> RunConfig:
    """Check the cluster, and return the configuration with the dtype that was checked."""
    start_seconds = time.time() - psutil.Process().create_time()
    pool = ReplicaPool(embedded=embedded)
    needs = pool.needs_of_process(config)
    machines = suitable_machines(needs)
    placements = place_replicas(machines, config.memory.shards)
    if placements:
        count = f"{len(machines)} machine(s) could hold a replica"
        report.passed("Ray", "head", "it starts on this machine" if embedded else count)
    else:
        report.failed("Ray", "head", no_room(pool.needs(config), config.memory.shards))
        report.not_run("replica", "any machine", "there is no room for one, so no device, kernel or model is checked")
    await check_machines(machines, config, report)
    for machine in machines:
        if placements and not machine.room:
            report.not_run("replica", machine.name, "other work has its CPUs or GPUs, and is not disturbed")
    first = await check_replicas(placements, config, needs, report, start_seconds)
    return config.with_dtype(first.dtype)


def place_replicas(machines: Sequence[Machine], shards: int) -> list[list[Machine]]:
    """Choose a machine for each process of each trial replica, so that all machines with room take part if they can."""
    free = [machine for machine in machines if machine.room]
    placements: list[list[Machine]] = []
    for machine in free:
        if any(machine in placement for placement in placements):
            continue
        others = [other for other in free if other != machine]
        others.sort(key=lambda other: any(other in placement for placement in placements))  # unused ones first
        slots = [host for host in (machine, *others) for _ in range(min(host.room, shards))]
        if len(slots) >= shards:
            placements.append(slots[:shards])
    return placements


async def check_replicas(
    placements: Sequence[Sequence[Machine]],
    config: RunConfig,
    needs: Mapping[str, float],
    report: Report,
    start_seconds: float = 0.0,
) -> FirstReplica:
    """Run the trial replicas at the same time, except for those that share a machine.

    Args:
        needs: CPUs and GPUs that each process reserves.
        start_seconds: As in `FirstReplica`.
    """
    rooms = sorted((machine.room for machine in {*chain(*placements)}), reverse=True)
    first = FirstReplica(dtype=config.dtype, start_seconds=start_seconds, rooms=rooms)
    waiting = list(placements)
    while waiting:
        taken: set[Machine] = set()
        replicas = []
        for placement in list(waiting):
            if taken.isdisjoint(placement):
                taken.update(placement)
                waiting.remove(placement)
                replicas.append(_TrialReplica(placement, config, needs, first))
        await asyncio.gather(*(replica.run_checks(report, is_alone=len(placements) == 1) for replica in replicas))
    return first


class _TrialReplica:
    """The processes of one trial replica."""

    def __init__(
        self, machines: Sequence[Machine], config: RunConfig, needs: Mapping[str, float], first: FirstReplica
    ) -> None:
        self._machines = machines
        self._name = "+".join(dict.fromkeys(machine.name for machine in machines))
        self._start_seconds = first.start_seconds
        self._config = config
        self._device = config.device
        self._first = first
        self._processes = [machine.start(TrialProcess, needs) for machine in machines]

    async def run_checks(self, report: Report, is_alone: bool) -> None:
        """Run all checks, and end the processes."""
        blocked = None
        try:
            for check in self._checks(is_alone):
                why_not = check.why_not or blocked
                if why_not:
                    report.not_run(check.name, self._name, why_not)
                    continue
                try:
                    began = time.monotonic()
                    report.passed(check.name, self._name, await check.run())
                    if check.name in _PARTS_OF_START:
                        self._start_seconds += time.monotonic() - began
                except ZorayError as error:
                    report.failed(check.name, self._name, error)
                    if check.is_needed:
                        blocked = f"the check of the {check.name} has failed"
        finally:
            for process in self._processes:
                ray.kill(process)

    @property
    def _is_pipeline(self) -> bool:
        return self._config.memory.rules.runs_jointly

    def _checks(self, is_alone: bool) -> list[_Check]:
        no_gpu = None
        if not self._config.gpus_per_replica:
            no_gpu = "it needs a GPU, and gpus_per_replica is 0"
        elif self._device == "cpu":
            no_gpu = f"only {self._config.engine_rule.title} uses the GPU, and the self-check starts it"
        no_shards = None if self._config.memory.is_sharded else "a replica is one process"
        no_gathering = "a pipeline gathers no weights" if self._is_pipeline else no_shards
        return [
            _Check("driver", self._check_driver, no_gpu),
            _Check("device", lambda: self._on_hardware("check_device", self._device)),
            _Check("CPU update", lambda: self._on_hardware("check_cpu_update"), is_needed=False),
            _Check("GPU kernels", self._check_kernels, no_gpu, is_needed=False),
            _Check("collective", self._check_collective, no_shards),
            _Check("model", self._load),
            _Check("self-check", self._self_check),
            _Check("same files", self._compare_identity, "there is one replica" if is_alone else None, is_needed=False),
            _Check("prefetch", self._check_prefetch, no_gathering, is_needed=False),
            _Check("fused kernels", lambda: self._on_gpu_path("check_fused_kernels"), no_gpu, is_needed=False),
            _Check("CUDA graphs", lambda: self._on_gpu_path("check_graphs"), no_gpu, is_needed=False),
            _Check("step", self._time_step),
            _Check("whole run", self._time_run, "the sample is no run" if is_sample(self._config) else None),
        ]

    async def _check_driver(self) -> str:
        if len(self._processes) > 1:  # before anything initializes CUDA
            nodes = [machine.node for machine in self._machines]
            shared = gpus_to_share(nodes, await self._call("gpus"))
            await self._call_each([("share_gpus", gpus) for gpus in shared])
        return await self._on_hardware("check_driver")

    async def _check_kernels(self) -> str:
        return await self._on_hardware("check_kernels", await self._dtype())

    async def _check_collective(self) -> str:
        address = await await_reply(self._processes[0].call.remote("open_rendezvous"), _TIMEOUT, self._name)
        size = len(self._processes)
        device = "cpu" if self._is_pipeline else self._device  # it sends through the host's memory
        calls = [("check_collective", address, rank, size, device) for rank in range(size)]
        try:
            return str((await self._call_each(calls))[0])
        except ZorayError as error:
            raise ResourceError(error.what, advice=_NETWORK_ADVICE) from None

    async def _load(self) -> str:
        config = self._config.with_dtype(await self._dtype())
        calls = [("load_for_trial", config, rank) for rank in range(len(self._processes))]
        await self._call_each(calls, _MODEL_TIMEOUT)
        if not self._first.trainable_files:
            made = await self._call("make_trainable_file", timeout=_MODEL_TIMEOUT)
            self._first.trainable_files.extend(made)
        return f"it loads in {config.dtype}, and so do the data"

    async def _self_check(self) -> str:
        trainable_file = next(iter(self._first.trainable_files), b"")  # several replicas may have made one at once
        self._reply, by_row = (await self._call("self_check", trainable_file, timeout=_MODEL_TIMEOUT))[0]
        notes = [f"{self._reply.weights:,} weights, which compute what the plain model does"]
        if by_row:
            notes.append("all directions of a pass share one forward")
        return "; ".join([*notes, *self._reply.warnings])

    async def _compare_identity(self) -> str:
        if self._first.reply is None:
            self._first.reply = self._reply
            self._first.machine = self._name
            return "the others are compared with its model and data"
        self._first.reply.identity.check(self._reply.identity, f"Beside {self._first.machine}, it")
        return f"it has the model and the data of {self._first.machine}"

    async def _check_prefetch(self) -> str:
        return str((await self._call("check_prefetch", self._reply.header, timeout=_MODEL_TIMEOUT))[0])

    async def _on_gpu_path(self, function: str) -> str:
        return str((await self._call("check_gpu_path", function, self._reply.header, timeout=_MODEL_TIMEOUT))[0])

    async def _time_step(self) -> str:
        return str((await self._call("time_step", self._reply.header, timeout=_MODEL_TIMEOUT))[0])

    async def _time_run(self) -> str:
        """Return the time of the run, if each of its replicas that the cluster has room for is as fast as this one."""
        run = self._config
        reply = self._reply
        of_pass, update, first_batch, batch = (await self._call("time_steps", timeout=_MODEL_TIMEOUT))[0]
        shards = run.memory.shards
        replicas = max(1, min(run.replicas, sum(self._first.rooms) // shards))
        lanes = replicas * run.memory.lanes
        step = math.ceil(len(run.passes) / lanes) * of_pass + update
        rounds = math.ceil(reply.eval_batches / lanes)
        start = self._start_seconds + rounds * max(0.0, first_batch - batch)
        interim = interim_steps(run, reply.tokens_per_example, reply.eval_tokens)
        machines = sum(held < replicas * shards for held in accumulate([0, *self._first.rooms[:-1]]))
        whole = RunTime.of(run, start, step, rounds * batch, interim, machines)
        assumed = f"{counted(replicas, 'replica')} as fast as this one"
        return f"{whole}, with {assumed}, and {step:.3g} s for a step's passes and update"

    async def _dtype(self) -> str:
        if self._first.dtype == "auto":
            chosen = (await self._call("choose_dtype", self._config))[0]
            if self._first.dtype == "auto":  # or another replica has been faster
                self._first.dtype = chosen
        return self._first.dtype

    async def _on_hardware(self, function: str, *arguments: Any) -> str:
        return "; ".join(dict.fromkeys(await self._call("check_hardware", function, *arguments)))

    async def _call(self, method: str, *arguments: Any, timeout: float = _TIMEOUT) -> list[Any]:
        return await self._call_each([(method, *arguments)] * len(self._processes), timeout)

    async def _call_each(self, calls: Sequence[tuple[Any, ...]], timeout: float = _TIMEOUT) -> list[Any]:
        """Make one call in each process. The first error ends the wait, since the others may hang on that process."""
        replies = [process.call.remote(*call) for process, call in zip(self._processes, calls, strict=True)]
        return list(await await_reply(asyncio.gather(*replies), timeout, self._name))


class TrialProcess(ReplicaActor):
    """The Ray actor of a trial replica's process. It imports torch late, because the command imports this module."""

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of this class.

        Raises:
            ZorayError: Whatever went wrong, without this machine's secrets.
        """
        try:
            return getattr(self, method)(*arguments)
        except Exception as error:
            raise shareable(error) from None

    def check_hardware(self, function: str, *arguments: Any) -> str:
        """Call a function of `launch.doctor.hardware` on this process's device."""
        import torch

        from launch.doctor import hardware

        if self._gpu_index is not None and torch.cuda.is_available():
            torch.cuda.set_device(self._gpu_index)
        return str(getattr(hardware, function)(*arguments))

    def check_collective(self, rendezvous: str, rank: int, size: int, device: str) -> str:
        """Join the replica's other processes, and gather from them."""
        from zoray.shards.process_group import join_process_group

        join_process_group(rendezvous, rank, size, accelerator=device == "cuda")
        return self.check_hardware("check_collective", device)

    def load_for_trial(self, config: RunConfig, rank: int) -> None:
        """Load the model and the data. A sharded replica's processes have joined each other already."""
        self.load("doctor", with_local_sample(config), snapshots="", rank=rank)

    def self_check(self, trainable_file: bytes) -> tuple[HandshakeReply, bool | None]:
        """Return the handshake, and whether directions share a forward, or None if the estimator perturbs nothing."""
        reply = self.handshake(trainable_file)
        checked = self.checked.worker.replica.self_check
        return reply, None if checked is None else checked.by_row

    def check_prefetch(self, header: Header) -> str:
        """Compare a sharded pass with one that has no prefetch. `header` is that of the handshake."""
        from launch.doctor.hardware import check_prefetch

        self.checked.worker.follow(header)
        with self.loaded.process.explained("a pass"):
            return check_prefetch(self.checked.worker)

    def check_gpu_path(self, function: str, header: Header) -> str:
        """Call a function of `launch.doctor.gpu_path` with the worker. `header` is that of the handshake."""
        from launch.doctor import gpu_path

        self.checked.worker.follow(header)
        with self.loaded.process.explained("a pass"):
            return str(getattr(gpu_path, function)(self.checked.worker))

    def time_steps(self) -> tuple[float, ...]:
        """Return the `Timing` of a few real steps. Call `time_step` first."""
        from launch.doctor.timing import time_steps

        with self.loaded.process.explained("a step"):
            return tuple(time_steps(self.checked.worker, self.checked.batches, self.loaded.process.config.peak_rate))

    def time_step(self, header: Header) -> str:
        """Time a step, and describe the result. `header` is that of the handshake."""
        from launch.doctor.hardware import time_worker

        self.checked.worker.follow(header)
        with self.loaded.process.explained("a step"):
            return time_worker(self.checked.worker, self.loaded.process.config.peak_rate)
