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
from contextlib import suppress

from zoray._core.ledger.floor import Floor
from zoray._core.ledger.log import Ledger
from zoray._core.protocol.messages import StepRecord
from zoray._core.run.compaction import needed_snapshots, prepare_floor, sweep
from zoray._core.run.folder import RunFolder
from zoray._core.run.retention import Shelf, Stock
from zoray._core.schema import RunConfig
from zoray.errors import LedgerError, ZorayError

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
            self._start_round(ledger, ledger.next_step)
            if await self._ends_within(timeout) and self.ready is not None:
                await self.drop(ledger)
                self._start(lambda: sweep(ledger))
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

    def _start(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except (OSError, ZorayError) as error:
                cause = f"{error.what} ({error.where})" if isinstance(error, ZorayError) else error
                self._warnings.append(f"old snapshots or commits are left for now: {cause}")

        self._thread = threading.Thread(target=run, daemon=True)  # nothing interrupts a call to a mount that hangs
        self._thread.start()

    def _show_warnings(self) -> None:
        with suppress(IndexError):
            while True:
                self._warn(self._warnings.pop(0))

    def _round(self, ledger: Ledger, end: int) -> None:
        self._shelf.claim(end)
        awaited = self._awaited
        stock = self._shelf.look(end)
        self._confirm()
        self._shelf.prune(stock)
        if awaited in stock.usable:
            self._unseen = 0
        else:
            self._pause *= 2
            self._due = min(self._due, time.monotonic() + self._pause)
        if self._must_sweep:
            sweep(ledger)
            self._must_sweep = False
        if self._config.compact and self._floor is None:
            self._prepare(ledger, stock)

    def _prepare(self, ledger: Ledger, stock: Stock) -> None:
        """Prepare a floor at the newest snapshot that is kept. It then waits until the checks have passed it."""
        step = max(stock.kept, default=0)
        if step <= max(ledger.floor_step, self._refused):
            if self._unseen > _UNSEEN and not stock.usable:
                advice = "make room there, or name a snapshot_dir that all machines share"
                self._warnings.append(f"compact: no snapshot has reached {self._shelf.place}; {advice}")
            return
        needed = needed_snapshots(ledger, stock, step)
        digests = {kept: digest for kept, digest in needed.items() if digest is not None}
        if digests != needed and self._config.load_best_model_at_end:
            advice = "stop the run, and `zoray compact` makes one"
            self._warnings.append(f"compact waits, because the best step, {stock.best}, has no snapshot; {advice}")
            return
        self._refused = step  # unless it succeeds: reading a damaged snapshot again would not help
        self._floor = prepare_floor(ledger, digests, self._shelf.place, self._confirm)
        self._refused = 0
