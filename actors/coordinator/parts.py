"""What the opening of a run and its training loop both work with."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from actors.coordinator.controls import Controls
from actors.fleet.fleet import Fleet
from actors.metrics.journal import Journal
from actors.storage.doubts import DoubtsTable
from actors.storage.keeper import Keeper
from zoray.ledger.store.base import RunStore
from zoray.ledger.store.lock import Term
from zoray.run.folder import RunFolder


class StoreCalls:
    """Calls functions that read or write the run's folder or bucket, so that a slow bucket blocks no other call.

    Attributes:
        is_waiting: Whether the coordinator waits for the store now.
    """

    def __init__(self, store: RunStore) -> None:
        self.is_waiting = False
        self._store = store

    async def __call__[R](self, function: Callable[..., R], *arguments: Any) -> R:
        with self.waiting():
            return await self._store.off_loop(function, *arguments)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the block as a wait for the store."""
        self.is_waiting = True
        try:
            yield
        finally:
            self.is_waiting = False


@dataclass(frozen=True)
class Parts:
    """The parts of a coordinator that has its term."""

    term: Term
    folder: RunFolder
    in_store: StoreCalls
    journal: Journal
    fleet: Fleet
    controls: Controls
    keeper: Keeper
    doubts: DoubtsTable
