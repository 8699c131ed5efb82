"""The calls of release 0.2.0, which had SPSA alone and no takeovers, and of 0.3.0, which had no transport."""

from __future__ import annotations

import asyncio
import inspect
import os
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray._core.store.folder_lock import FolderTerm
from zoray.compat._calls import Function, either

if TYPE_CHECKING:
    from actors._internal.cluster.pool import ReplicaPool
    from zoray._core.schema import RunConfig

_NO_HEADER: dict[str, Any] = {"identity": {"proof": {}}}
"""SPSA needs nothing from a ledger's header. With this one, a replica follows its own self-check."""


def join_without_header(current: Function) -> Function:
    """Accept `ReplicaActor.join(genesis, agreed)`."""
    # Ray checks a remote call against the innermost signature, and the earlier call fills only two of the parameters.
    signature = inspect.signature(current)
    this, *others = signature.parameters.values()
    optional = [other.replace(default=...) if other.default is other.empty else other for other in others]
    vars(current)["__signature__"] = signature.replace(parameters=[this, *optional])
    return either(lambda self, genesis, agreed: current(self, _NO_HEADER, genesis, agreed), current)


def start_without_term(current: Function) -> Function:
    """Accept `Fleet.start()`."""
    return either(lambda self: current(self, _endless_term()), current)


def processes_on_one_node(current: Function) -> Function:
    """Accept `ReplicaProcesses(node, config, pool)`, whose processes start at once, and are called without a claim."""

    def earlier(self: Any, node: str, config: RunConfig, pool: ReplicaPool) -> None:
        current(self, "replica", (node,) * config.memory.shards, config, pool, _endless_term())
        self.actors = [pool.take(node, config) for _ in self.nodes]
        self.renew_claim()

        async def call(method: str, *arguments: Any) -> list[Any]:
            return await asyncio.gather(*(getattr(actor, method).remote(*arguments) for actor in self.actors))

        async def load(*arguments: Any, **keywords: Any) -> None:
            self._tenant = secrets.token_hex(8)  # a process loads only once for each tenant
            self.renew_claim()
            await type(self).load(self, *arguments, **keywords)

        self.call = call
        self.load = load

    return either(earlier, current)


async def pickled_call(self: Any, method: str, *arguments: Any) -> list[Any]:
    """Call a method of `ReplicaActor` in each of the `ReplicaProcesses`, with Ray's own serialization."""
    return await asyncio.gather(*(actor.call.remote(self._term.epoch, method, *arguments) for actor in self.actors))


def fleet_with_pool(current: Function) -> Function:
    """Accept a `ReplicaPool` in place of a fleet's transport."""
    from zoray._core.transport.base import Transport

    def earlier(self: Any, config: RunConfig, snapshots: str, journal: Any, events: Any, pool: ReplicaPool) -> None:
        from actors._internal.cluster.ray_transport import RayTransport

        current(self, config, snapshots, journal, events, RayTransport(pool, journal))

    return either(earlier, current, when=lambda given: not isinstance(given["pool"], Transport))


data_digest = property(
    lambda handshake: handshake.comparison.digests.get("", ""),
    lambda handshake, digest: handshake.comparison.digests.update({"": digest}),
)


def _endless_term() -> FolderTerm:
    """Return a term that nobody can take over: the null device always reads as its empty claim."""
    return FolderTerm(Path(os.devnull), claim=b"", job=secrets.token_hex(8), epoch=1)
