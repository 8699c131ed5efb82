"""Prunes a run's snapshots while it goes on, and with `compact` drops the commits before the newest one.

Looking, deleting and checking happen in rounds, in a thread: the folder may be slow, or hang. A round that fails costs
only space. Training waits only while the ledger takes its new floor.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable

from actors.protocol.messages import StepRecord
from zoray.errors import LedgerError, ZorayError, shorten
from zoray.ledger.floor import Floor
from zoray.ledger.log import Ledger
from zoray.run.compaction import highest_floor, prepare_floor, sweep
from zoray.run.folder import RunFolder
from zoray.run.keeping import Stock, floor_candidates, lacking_steps
from zoray.run.only_copy import SnapshotError
from zoray.run.retention import Shelf
from zoray.schema import RunConfig

_FIRST_PAUSE = 0.25
"""Seconds until the next look for a snapshot that is still on its way. They double with each look."""

_PRUNING_AT_END = 10.0
_COMPACTING_AT_END = 600.0
"""Seconds that the end of a run waits for a round."""

_UNSEEN = 3
"""Snapshots in a row that the coordinator does not find before it warns."""


class Keeper:
    """Keeps the snapshots and the floor of one run.

    Args:
        confirm: Function that raises unless this coordinator still has the run.
        warn: Function that shows a warning. It is called in the event loop.
    """

    def __init__(
        self, folder: RunFolder, config: RunConfig, confirm: Callable[[], None], warn: Callable[[str], None]
    ) -> None:
        self._shelf = Shelf(folder, config)
        self._config = config
        self._confirm = confirm
        self._warn = warn
        self._thread: threading.Thread | None = None
        self._warnings: list[str] = []
        self._floor: Floor | None = None
        self._refused = 0  # step of a snapshot that cannot be the floor
        self._awaited = 0  # step of the latest snapshot that a replica was asked for
        self._unseen = 0
        self._due = math.inf
        self._pause = _FIRST_PAUSE
        self._must_sweep = True
        self._was_cut = False  # since the last round began

    @property
    def ready(self) -> int | None:
        """Return the step of the floor that `drop` would set, if one is prepared."""
        return None if self._floor is None or self._is_busy or self._was_cut else self._floor.step

    def claim(self, end: int) -> None:
        """Keep the replicas from pruning the snapshots of a run that has `end` commits."""
        self._start(lambda: self._shelf.claim(end))

    def note(self, record: StepRecord, ledger: Ledger) -> None:
        """Take a step that is in the tables, and begin a round if one is due."""
        self._show_warnings()
        if record.has_snapshot:
            self._awaited = record.step
            self._unseen += 1
            self._due = 0.0
            self._pause = _FIRST_PAUSE
        if not self._is_busy and time.monotonic() >= self._due:
            self._due = math.inf
            self._start_round(ledger, record.step)

    def rewind(self) -> None:
        """Forget what was prepared, and what a round still prepares: commits have been cut away.

        The ledger cannot refuse such a floor. It may pair a snapshot of the old commits with the hash of the new ones.
        """
        self._was_cut = True

    async def drop(self, ledger: Ledger) -> None:
        """Give the ledger the floor that is `ready`. If that fails and the ledger is as it was, only warn."""
        floor = self._floor
        assert floor is not None
        self._floor = None
        try:
            await asyncio.to_thread(ledger.drop, floor, self._confirm)
        except LedgerError as error:
            self._warn(f"the ledger is not compacted: {error.what}")  # if it has failed, so does the next commit
        self._must_sweep = True
        self._due = 0.0

    async def finish(self, ledger: Ledger) -> None:
        """Prune and compact a run that is complete. No check can remove a commit any more."""
        timeout = _COMPACTING_AT_END if self._config.compact else _PRUNING_AT_END
        if await self._ends_within(timeout):
            self._floor = None
            self._refused = 0
            self._start_round(ledger, ledger.next_step)
            if await self._ends_within(timeout) and self.ready is not None:
                await self.drop(ledger)
                self._start(lambda: self._tidy(ledger, ledger.next_step))
                await self._ends_within(timeout)
        if self._is_busy:
            self._warn(f"old snapshots or commits may be left: {self._shelf.place} has not replied for {timeout:g} s")
        self._show_warnings()

    @property
    def _is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    async def _ends_within(self, seconds: float) -> bool:
        if self._thread is not None:
            await asyncio.to_thread(self._thread.join, seconds)
        return not self._is_busy

    def _start_round(self, ledger: Ledger, end: int) -> None:
        if self._was_cut:
            self._floor = None
            self._refused = 0
            self._was_cut = False
        self._start(lambda: self._round(ledger, end))

    def _start(self, work: Callable[[], object]) -> None:
        def run() -> None:
            try:
                work()
            except (OSError, ZorayError) as error:
                cause = f"{error.what} ({error.where})" if isinstance(error, ZorayError) else error
                advice = f"; {error.advice}" if isinstance(error, SnapshotError) else ""
                self._warnings.append(f"old snapshots or commits cannot be deleted for now: {cause}{advice}")

        self._thread = threading.Thread(target=run, daemon=True)  # nothing interrupts a call to a mount that hangs
        self._thread.start()

    def _show_warnings(self) -> None:
        while self._warnings:
            self._warn(self._warnings.pop(0))

    def _round(self, ledger: Ledger, end: int) -> None:
        self._shelf.claim(end)
        awaited = self._awaited
        stock = self._tidy(ledger, end)
        if awaited in stock.usable:
            self._unseen = 0
        else:
            self._pause *= 2
            self._due = min(self._due, time.monotonic() + self._pause)
        if self._floor is None:
            step = self._next_floor(ledger, stock, end) if self._config.compact else ledger.floor_step
            if step > self._refused:
                self._prepare(ledger, stock, step)

    def _tidy(self, ledger: Ledger, end: int) -> Stock:
        """Delete what is not kept, and return what is left."""
        stock = self._shelf.look(end, ledger.floor)
        self._confirm()
        stock = self._shelf.prune(stock, spared=self._floor.digests if self._floor else ())
        if self._must_sweep:
            sweep(ledger, self._shelf, self._confirm)
            self._must_sweep = False
        return stock

    def _next_floor(self, ledger: Ledger, stock: Stock, end: int) -> int:
        """Return the newest snapshot that passes neither a divergence nor a best step without a snapshot."""
        if self._unseen > _UNSEEN and stock.complete.isdisjoint(stock.usable):
            advice = "make room there, or set snapshot_dir to a bucket or a larger disk"
            self._warnings.append(f"compact: no snapshot has reached {self._shelf.place}; {advice}")
        for step in floor_candidates(stock, self._config, highest_floor(ledger, stock, end)):
            lacking = lacking_steps(stock, self._config, step)
            if not lacking:
                return step
            advice = "stop the run, and `zoray compact` makes one"
            self._warnings.append(f"compact waits, because the best step, {lacking[0]}, has no snapshot; {advice}")
        return ledger.floor_step

    def _prepare(self, ledger: Ledger, stock: Stock, step: int) -> None:
        """Prepare a floor, which waits until the checks have passed it. At the same step, it keeps other snapshots."""
        self._refused = step  # unless it succeeds: reading a damaged snapshot again would not help
        floor = prepare_floor(ledger, self._shelf, stock, step, self._confirm)
        self._refused = 0
        self._floor = None if floor == ledger.floor else floor
        interval = self._config.save_steps
        if interval and not self._config.save_total_limit:
            saved = stock.promised if floor.sizes else range(0, step, interval)  # a batch that changes shifts them
            passed = sorted(other for other in saved if ledger.floor_step < other < step and other not in floor.digests)
            if passed:
                steps = shorten([str(other) for other in passed])
                text = "compact: these steps of save_steps have no snapshot, so they can no longer be exported"
                self._warnings.append(f"{text}: {steps}")
