"""Reads the counters of a process's weight store, for its reports to the coordinator."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from actors.transport.records import Transfers
    from zoray.shards.base import WeightStore


class TransferMeter:
    """What a process has received and waited since its last report.

    Args:
        blank: The process's report without its counts, or None for a resident replica.
    """

    def __init__(self, blank: Transfers | None = None) -> None:
        self._blank = blank
        self._gathered = 0
        self._activations = 0
        self._pass_seconds = 0.0
        self._waited_seconds = 0.0
        self._link_seconds = 0.0

    @contextmanager
    def timing(self, store: WeightStore) -> Iterator[None]:
        """Count the block as the time of passes."""
        started = time.perf_counter()
        waited = store.waited_seconds
        of_link = store.link_seconds
        yield
        self._link_seconds += store.link_seconds - of_link
        self._pass_seconds += time.perf_counter() - started
        self._waited_seconds += max(0.0, store.waited_seconds - waited)

    def take_gathered(self, store: WeightStore) -> int:
        """Return the bytes of weights that have arrived since the last call."""
        size = store.gathered_bytes - self._gathered
        self._gathered += size
        return size

    def take(self, store: WeightStore) -> Transfers | None:
        """Return the rest of what is new since the last call, or None for a resident replica."""
        if self._blank is None:
            return None
        transfers = self._blank._replace(
            activation_bytes=store.activation_bytes - self._activations,
            pass_microseconds=round(1e6 * self._pass_seconds),
            waited_microseconds=round(1e6 * self._waited_seconds),
            link_microseconds=round(1e6 * self._link_seconds),
        )
        self._activations += transfers.activation_bytes
        self._pass_seconds = 0.0
        self._waited_seconds = 0.0
        self._link_seconds = 0.0
        return transfers
