"""The calls of release 0.2.0, which had SPSA alone, and one coordinator from a run's start to its end."""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Any

from actors.storage.lock import Term
from zoray.compat._calls import Function, either

if TYPE_CHECKING:
    from actors.cluster.pool import ReplicaPool
    from zoray._core.schema import RunConfig

_NO_HEADER: dict[str, Any] = {"identity": {"proof": {}}}
"""SPSA needs nothing from a ledger's header. With this one, a replica follows its own self-check."""


def settings_without_header(current: Function) -> Function:
    """Accept `settings(config, eval_batches)`."""
    return either(lambda config, eval_batches: current(config, eval_batches, _NO_HEADER), current)


def join_without_header(current: Function) -> Function:
    """Accept `ReplicaActor.join(genesis, agreed)`."""
    return either(lambda self, genesis, agreed: current(self, _NO_HEADER, genesis, agreed), current)


def start_without_term(current: Function) -> Function:
    """Accept `Fleet.start()`."""
    return either(lambda self: current(self, _endless_term()), current)


def processes_on_one_node(current: Function) -> Function:
    """Accept `ReplicaProcesses(node, config, pool)`, whose processes start at once, and are called without a claim."""

    def earlier(self: Any, node: str, config: RunConfig, pool: ReplicaPool) -> None:
        current(self, "replica", (node,) * config.memory.shards, config, pool, _endless_term())
        self.actors = [pool.take(node, config) for _ in self.nodes]
        self._send = lambda actor, method, *arguments: getattr(actor, method).remote(*arguments)

    return either(earlier, current)


def _endless_term() -> Term:
    """Return a term that nobody can take over: the null device always reads as its empty claim."""
    return Term(Path(os.devnull), claim=b"", job=secrets.token_hex(8), epoch=1)
