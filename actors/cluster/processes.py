"""The processes of one replica: where Ray puts them, how they are found again, and calls to all of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from typing import TYPE_CHECKING, Any, TypeVar

import ray
from ray.util.placement_group import PlacementGroup, get_placement_group, placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from actors.cluster.pool import NAMESPACE, ReplicaPool
from actors.worker.gpus import gpus_to_share
from zoray._core.protocol.messages import Failed, Item, Kind, Reply
from zoray._core.protocol.replica_names import site_of
from zoray._core.protocol.wire import decode_reply
from zoray._core.schema import RunConfig
from zoray.errors import ResourceError

if TYPE_CHECKING:
    from actors.storage.lock import Term

Outcome = Reply | Failed
"""What comes back for an item."""

_T = TypeVar("_T")


_START_TIMEOUT = 360.0
"""Seconds for a process to start."""

_STAGE_TIMEOUT = 3600.0
"""Seconds for each later stage of joining."""

_RESERVE_TIMEOUT = 15.0
"""Seconds for Ray to reserve room that was free a moment ago."""

_LOCKSTEP_TIMEOUT = 30.0
"""Seconds between the first and the last process of a sharded replica to finish a call that they make together."""


class Stage(Enum):
    """What a replica does, in this order, before it joins the run."""

    STARTING = "starting processes"
    LOADING = "loading the model"
    TRAINABLE = "preparing the trained parameters on the first examples"
    CHECKING = "running the self-check"
    VLLM = "starting vLLM, which can take minutes"
    REPLAYING = "replaying commits"


class ProcessFailed(Exception):
    """One process of a sharded replica failed, so the others would wait for it forever."""

    def __init__(self, outcome: Failed) -> None:
        super().__init__(f"one of its processes failed: {outcome.reason.splitlines()[0]}")
        self.outcome = outcome


class RoomTaken(Exception):
    """Other work was faster to take a machine of the replica."""


class ReplicaProcesses:
    """The processes of one replica. If it is sharded, each of them holds a part of its weights.

    `start` makes them, and `find` adopts them. Under a supervisor, the processes are named and outlive their
    coordinator. On a cluster they are in a placement group, which ends them when the job ends.

    Attributes:
        name: names the replica.
        nodes, actors: are the machine and the handle of each process.
        config: is the configuration that the processes were started for.
        joining: is the task that loads the model and replays commits, or None once the replica has joined.
        stage: says how far that task is.
    """

    def __init__(self, name: str, nodes: tuple[str, ...], config: RunConfig, pool: ReplicaPool, term: Term) -> None:
        self.name = name
        self.nodes = nodes
        self.config = config.at_site(site_of(name)) if site_of(name) else config
        self.actors: list[Any] = []
        self.joining: asyncio.Task[None] | None = None
        self.stage = Stage.STARTING
        self._pool = pool
        self._term = term
        self._tenant = f"zoray-{term.job}-{name}"
        self._group: PlacementGroup | None = None

    def start(self) -> None:
        """Ask Ray for the processes."""
        supervised = self._term.supervised
        if not self._pool.embedded and (supervised or len(self.nodes) > 1):
            bundle = {kind: need for kind, need in self._pool.needs_of_process(self.config).items() if need}
            machines = [{"ray.io/node-id": node} for node in self.nodes]
            self._group = placement_group([bundle] * len(machines), name=self._tenant, bundle_label_selector=machines)
        for rank, node in enumerate(self.nodes):
            place = None if self._group is None else PlacementGroupSchedulingStrategy(self._group, rank)
            name = f"{self._tenant}-{rank}" if supervised else None
            self.actors.append(self._pool.take(node, self.config, place, name))

    def find(self) -> bool:
        """Look for the processes that an earlier coordinator has started. Return whether all of them are there."""
        if not self._pool.embedded:
            with suppress(ValueError):
                self._group = get_placement_group(self._tenant)
        for rank in range(len(self.nodes)):
            with suppress(ValueError):
                self.actors.append(ray.get_actor(f"{self._tenant}-{rank}", NAMESPACE))
        return len(self.actors) == len(self.nodes)

    async def claim(self) -> None:
        """Wait until the processes are there and idle, and make them this coordinator's.

        Raises:
            RoomTaken: they cannot start.
            ResourceError: an earlier coordinator has died between two processes' calls, so they wait for each other.
        """
        if self._group is not None:
            try:
                async with asyncio.timeout(_RESERVE_TIMEOUT):
                    await self._group.ready()
            except TimeoutError:
                raise RoomTaken from None
        claims = [asyncio.wrap_future(claim.future()) for claim in self.renew_claim()]
        try:
            await asyncio.wait(claims, return_when=asyncio.FIRST_COMPLETED)
            # New processes take different times to start, and have made no call.
            begun = any(claim.done() and claim.result() for claim in claims)
            async with asyncio.timeout(_LOCKSTEP_TIMEOUT if begun else None):
                in_step = len(set(await asyncio.gather(*claims))) == 1
        except TimeoutError:
            in_step = False
        finally:
            for claim in claims:
                claim.cancel()
        if not in_step:
            raise ResourceError("its processes are out of step: the last coordinator has reached only some of them")

    def renew_claim(self) -> list[Any]:
        """Keep the processes from ending as orphans. Return Ray's references to their replies."""
        return [actor.claim.remote(self._tenant, self._term.epoch) for actor in self.actors]

    async def reach(self, stage: Stage, call: Awaitable[_T], timeout: float | None = None) -> _T:
        """Set the stage, and wait for the call that does it.

        Raises:
            ResourceError: it takes too long.
        """
        self.stage = stage
        timeout = timeout or (_START_TIMEOUT if stage is Stage.STARTING else _STAGE_TIMEOUT)
        try:
            async with asyncio.timeout(timeout):  # wait_for of Python 3.11 can miss that the task is cancelled
                return await call
        except TimeoutError:
            what = f"it hangs: {stage.value} has taken {timeout:g} s"
            raise ResourceError(what, advice="look at its machine and at the storage it reads from") from None

    async def choose_dtype(self) -> str:
        """Return what `dtype: auto` means on the GPU of the first process."""
        await self._share_gpus()
        return str(await self._send(self.actors[0], "choose_dtype", self.config))

    async def load(self, name: str, config: RunConfig, snapshots: str, data_digest: str = "") -> None:
        """Load the model; the arguments are those of `ReplicaActor.load`."""
        await self._share_gpus()
        rendezvous = self._send(self.actors[0], "open_rendezvous") if config.memory.kind == "zero3" else None
        calls = [
            self._send(actor, "load", name, config, snapshots, rank, rendezvous, data_digest)
            for rank, actor in enumerate(self.actors)
        ]
        await asyncio.gather(*calls)

    async def call(self, method: str, *arguments: Any) -> list[Any]:
        """Call a method of `ReplicaActor` in each process.

        The processes of a sharded replica must all run the same calls in the same order. Ray keeps the order.
        """
        return list(await asyncio.gather(*(self._send(actor, method, *arguments) for actor in self.actors)))

    async def work(self, name: str, requests: Sequence[tuple[Item, bytes]]) -> tuple[list[Outcome], int]:
        """Send one request to each process. Return the outcomes and the size of the replies in bytes.

        If there are fewer requests than processes, the remaining processes get the last request too: each of them
        holds a part of the weights.

        Raises:
            ProcessFailed: one of several processes failed, so the replica has to end.
            RayError: the replica is dead.
        """
        received = 0

        async def send(actor: Any, item: Item, request: bytes) -> Outcome:
            nonlocal received
            data = await self._send(actor, "work", request)
            received += len(data)
            outcome = decode_reply(name, item, data)
            # If a snapshot cannot be written, all processes fail together, and none waits.
            if isinstance(outcome, Failed) and len(self.actors) > 1 and outcome.item.kind is not Kind.SNAPSHOT:
                raise ProcessFailed(outcome)
            return outcome

        if len(self.actors) == 1:
            return [await send(self.actors[0], *requests[0])], received
        requests_by_rank = [requests[min(rank, len(requests) - 1)] for rank in range(len(self.actors))]
        calls = [send(actor, *request) for actor, request in zip(self.actors, requests_by_rank, strict=True)]
        outcomes = await asyncio.gather(*calls)
        if failures := [outcome for outcome in outcomes if isinstance(outcome, Failed)]:
            reasons = dict.fromkeys(failure.reason for failure in failures)
            return [replace(failures[0], reason="; ".join(reasons))], received
        return outcomes[: len(requests)], received

    def end(self, *, healthy: bool) -> None:
        """Give the processes back to the pool, unless another coordinator has taken them over."""
        if self.joining is not None:
            self.joining.cancel()
        if self._term.supervised and not self._term.holds():
            return
        for node, actor in zip(self.nodes, self.actors, strict=False):
            self._pool.give_back(node, self.config, actor, healthy=healthy and self._group is None)
        if self._group is not None:
            remove_placement_group(self._group)

    async def _share_gpus(self) -> None:
        """Let the shards on a machine see each other's GPUs. This must precede any call that initializes CUDA."""
        if not self.config.gpus_per_replica or len(self.actors) == 1:
            return
        by_process = zip(self.actors, gpus_to_share(self.nodes, await self.call("gpus")), strict=True)
        await asyncio.gather(*(self._send(actor, "share_gpus", gpus) for actor, gpus in by_process))

    def _send(self, actor: Any, method: str, *arguments: Any) -> Any:
        return actor.call.remote(self._term.epoch, method, *arguments)
