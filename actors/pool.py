"""The Ray actors of replicas, and a pool that keeps them between runs."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from dataclasses import replace
from enum import Enum
from types import TracebackType
from typing import Any, TypeVar

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.replica import ReplicaActor
from zoray.config import RunConfig
from zoray.errors import ResourceError
from zoray.protocol.messages import Answer, Failed, Item, Kind
from zoray.protocol.wire import decode_answer

Outcome = Answer | Failed
_T = TypeVar("_T")

_START_TIMEOUT, _STAGE_TIMEOUT = 360.0, 3600.0
"""Seconds for a process to start, and for each later stage of joining."""


class Stage(Enum):
    """What a replica does, in this order, before it joins the run."""

    STARTING = "starting processes"
    LOADING = "loading the model"
    CORE = "preparing the core on the first examples"
    CHECKING = "checking the fast paths"
    VLLM = "starting vLLM, which can take minutes"
    REPLAYING = "replaying commits"


class ReplicaPool:
    """Starts the processes of replicas, and keeps them for the next run when a run ends.

    Most of a replica's start is imports. A process that is kept only loads the base model again. So many short runs
    cost little more than their steps::

        with ReplicaPool(embedded=True) as pool:
            for config in (config_with(learning_rate=rate) for rate in (1e-4, 1e-3)):
                status = run_here(config, RunFolder.create(config, "trial"), pool)

    Args:
        keep: keep processes between runs.
        embedded: Ray was started for this program alone. Replicas may then share processor cores.
    """

    def __init__(self, *, keep: bool = True, embedded: bool = False) -> None:
        self.keep, self.embedded = keep, embedded
        self._idle: defaultdict[tuple[str, float, float], list[Any]] = defaultdict(list)

    def needs(self, config: RunConfig) -> dict[str, float]:
        """Processors and GPUs that a new replica reserves on its machine."""
        return {kind: need for kind, need in config.needs.items() if kind != "CPU" or not self.embedded}

    def idle(self, node: str, config: RunConfig) -> int:
        """Number of processes kept on a machine that suit this configuration."""
        return len(self._idle[self._key(node, config)])

    def take(self, node: str, config: RunConfig) -> Any:
        """A process on this machine: one that was kept, or a new one."""
        key = self._key(node, config)
        if self._idle[key]:
            return self._idle[key].pop()
        options = {
            "num_cpus": key[1],
            "num_gpus": key[2],
            "max_restarts": 0,
            "max_task_retries": 0,
            # If other work has just taken the machine, the run must look for another one, and not wait for this one.
            "scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=False, _fail_on_unavailable=True),
        }
        remote: Any = ray.remote(ReplicaActor)  # mypy does not know the methods that Ray adds
        return remote.options(**options).remote()

    def give_back(self, node: str, config: RunConfig, actor: Any, *, healthy: bool) -> None:
        """Keep a healthy process for the next run, or kill it."""
        # DeepSpeed takes one model per process.
        if self.keep and healthy and config.memory.kind != "zero3":
            self._idle[self._key(node, config)].append(actor)
        else:
            ray.kill(actor)

    def close(self) -> None:
        """Kill all processes that are kept."""
        for actors in self._idle.values():
            for actor in actors:
                ray.kill(actor)
        self._idle.clear()

    def __enter__(self) -> ReplicaPool:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def _key(self, node: str, config: RunConfig) -> tuple[str, float, float]:
        return node, 0.0 if self.embedded else float(config.threads_per_replica), config.gpus_per_replica


class ProcessFailed(Exception):
    """One process of a sharded replica failed, so the others would wait for it forever."""

    def __init__(self, outcome: Failed) -> None:
        super().__init__(f"one of its processes failed: {outcome.reason.splitlines()[0]}")
        self.outcome = outcome


class ReplicaProcesses:
    """The processes of one replica. If it is sharded, each of them holds a part of its weights.

    Attributes:
        joining: the task that loads the model and replays commits; None once the replica has joined.
        stage: how far that task is.
    """

    def __init__(self, node: str, config: RunConfig, pool: ReplicaPool) -> None:
        self.joining: asyncio.Task[None] | None = None
        self.stage = Stage.STARTING
        self._node, self._config, self._pool = node, config, pool
        self.actors = [pool.take(node, config) for _ in range(config.memory.shards)]

    async def reach(self, stage: Stage, call: Awaitable[_T]) -> _T:
        """Set the stage, and wait for the call that does it.

        Raises:
            ResourceError: it takes too long.
        """
        self.stage, timeout = stage, _START_TIMEOUT if stage is Stage.STARTING else _STAGE_TIMEOUT
        try:
            async with asyncio.timeout(timeout):  # wait_for of Python 3.11 can miss that the task is cancelled
                return await call
        except TimeoutError:
            what = f"it hangs: {stage.value} has taken {timeout:g} s"
            raise ResourceError(what, advice="look at its machine and at the storage it reads from") from None

    async def load(self, name: str, config: RunConfig, snapshots: str) -> None:
        """Load the model; the arguments are those of `ReplicaActor.load`."""
        # The address for torch.distributed.
        address = self.actors[0].meet.remote() if config.memory.kind == "zero3" else None
        calls = [actor.load.remote(name, config, snapshots, rank, address) for rank, actor in enumerate(self.actors)]
        await asyncio.gather(*calls)

    async def call(self, method: str, *arguments: Any) -> list[Any]:
        """Call a method of `ReplicaActor` in each process.

        The processes of a sharded replica must all run the same calls in the same order. Ray keeps the order.
        """
        return list(await asyncio.gather(*(getattr(actor, method).remote(*arguments) for actor in self.actors)))

    async def work(self, name: str, requests: Sequence[tuple[Item, bytes]]) -> tuple[list[Outcome], int]:
        """Send one request to each process; returns the outcomes and the size of the answers in bytes.

        If there are fewer requests than processes, the remaining processes get the last request too: each of them
        holds a part of the weights.

        Raises:
            ProcessFailed: one of several processes failed, so the replica has to end.
            RayError: the replica is dead.
        """
        received = 0

        async def send(actor: Any, item: Item, request: bytes) -> Outcome:
            nonlocal received
            data = await actor.work.remote(request)
            received += len(data)
            outcome = decode_answer(name, item, data)
            # If a snapshot cannot be written, all processes fail together, and none waits.
            if isinstance(outcome, Failed) and len(self.actors) > 1 and outcome.item.kind is not Kind.SNAPSHOT:
                raise ProcessFailed(outcome)
            return outcome

        requests_by_rank = [requests[min(rank, len(requests) - 1)] for rank in range(len(self.actors))]
        outcomes = await asyncio.gather(*map(send, self.actors, *zip(*requests_by_rank, strict=True)))
        if failures := [outcome for outcome in outcomes if isinstance(outcome, Failed)]:
            reasons = dict.fromkeys(failure.reason for failure in failures)
            return [replace(failures[0], reason="; ".join(reasons))], received
        return outcomes[: len(requests)], received

    def end(self, *, healthy: bool) -> None:
        """Give the processes back to the pool."""
        if self.joining is not None:
            self.joining.cancel()
        for actor in self.actors:
            self._pool.give_back(self._node, self._config, actor, healthy=healthy)
