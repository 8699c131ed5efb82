"""The run's folder in memory, as one coordinator sees it. A write of a replaced coordinator fails the schedule."""

from __future__ import annotations

import asyncio
import json
import logging
from typing import TYPE_CHECKING, Any

from tests.support.simulation.disk import FOLDER, PowerCutError
from zoray.ledger.commits import Commit
from zoray.ledger.floor import first_kept
from zoray.ledger.log import Ledger
from zoray.ledger.store.folder import FolderStore
from zoray.ledger.store.folder_lock import FolderTerm

if TYPE_CHECKING:
    from tests.support.simulation.process import Process


class MemoryStore(FolderStore):
    """Keeps the ledger on the simulated disk, and all other files in `Simulation.files`."""

    def __init__(self, process: Process) -> None:
        super().__init__(FOLDER)
        self.process = process
        self.world = process.world

    def read_bytes(self) -> bytes:
        """Return the content of the lock's file. A dead process sees another's, so it unwinds without any effect."""
        return b"" if self.process.is_dead else self.world.claim

    def read(self, name):
        return self.read_bytes() if name == "lock" else self.world.files.get(name)

    def has(self, name):
        return name in self.world.files

    def write(self, name, content):
        self.process.assert_current()
        self.world.files[name] = content

    def append(self, name, lines):
        self.process.assert_current()
        self.world.files.setdefault(name, bytearray()).extend(lines.encode())

    def size(self, name):
        return len(self.read(name) or b"")

    def lines(self, name, start=0):
        return iter(bytes((self.read(name) or b"")[start:]).splitlines(keepends=True))

    def forget(self, name, after):
        self.write(name, bytearray().join(line for line in self.lines(name) if json.loads(line)["step"] <= after))

    def read_state(self):
        return json.loads(self.read("state.json") or "{}")

    def log_handler(self):
        handler = logging.Handler()
        handler.emit = lambda record: self.world.log(record.getMessage(), record.levelno >= logging.WARNING)
        return handler

    def create_ledger(self, header):
        self.write(self.ledger_file, b"")
        return self.open_ledger()

    def open_ledger(self, **options):
        self.process.assert_current()
        ledger = Ledger.open(FOLDER, writable=True, files=self.world.disk.files())
        if ledger.next_step < self.world.acknowledged:
            self.world.fail(f"{self.world.acknowledged} steps were committed, {ledger.next_step} are left")
        return CheckedLedger(self.process, ledger)

    async def off_loop(self, function, *arguments):
        """Call a function. If the store is slow, as a bucket is, other tasks run before the caller goes on."""
        world = self.world
        if world.faults.storing:
            self.process.term.check()  # a bucket's conditional writes refuse a former term
        faults = world.disk.faults
        try:
            result = function(*arguments)
        except PowerCutError:
            world.cut_power()
            raise
        finally:
            if world.disk.faults > faults:
                world.fault("faults of the ledger's disk", world.disk.fault)
        if world.faults.storing and not self.process.is_dead:
            await self.process.in_thread(world.rng.uniform(0, world.faults.storing), lambda: None)
        return result

    async def relay(self, status, carry_out):
        """Do nothing: the simulated user calls the coordinator."""


class MemoryTerm(FolderTerm):
    """A term whose `lock_path` is a `MemoryStore`."""

    def read_note(self, name):
        return self.lock_path.read(name)

    def write_note(self, name, note):
        self.check()
        self.lock_path.write(name, note)

    def remove_note(self, name):
        self.lock_path.write(name, b"")
        self.lock_path.world.named.clear()  # the replicas have ended, so a successor may use their names


class CheckedLedger:
    """Wraps the real ledger. Compacted commits stay on the disk, to be compared in the end, but may not be read."""

    def __init__(self, process: Process, ledger: Ledger) -> None:
        self.process = process
        self.world = process.world
        self._ledger = ledger

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ledger, name)

    @property
    def floor_step(self) -> int:
        return self.world.floor

    def records(self, start: int, stop: int) -> bytes:
        if start < first_kept(self.world.floor) and self.process.is_current:
            self.world.fail(f"the commit of step {start} is read after it was dropped")
        return self._ledger.records(start, stop)

    def append(self, commit: Commit) -> None:
        self.process.assert_current()
        self.world.before_append(commit)
        self.world.result.note_commit(self.process.state)
        self._ledger.append(commit)
        self.world.committed(self.process.state)

    def cut(self, step: int) -> None:
        if step < self.next_step:
            self.process.assert_current()
        applied = [commit.applied for commit in self._ledger.commits(step)]
        if applied and applied[-1] and not self.world.wrong:  # a resume takes back the steps around skipped ones
            self.world.fail("steps are computed again though no replica has wrong weights")
        if step < self.world.floor:
            self.world.fail(f"the ledger is cut at step {step}, below its floor")
        self.world.acknowledged = min(self.world.acknowledged, step)
        self._ledger.cut(step)


class Keeper:
    """Offers the newest agreed snapshot as a floor. The real one works on snapshots' files, in threads."""

    def __init__(self, folder, config, confirm, warn) -> None:
        self.process = asyncio.get_running_loop()
        self.world = self.process.world
        self.ready: int | None = None

    def claim(self, *_) -> None:
        """Do nothing: no snapshot is pruned."""

    def note(self, record, ledger) -> None:
        if self.world.compacts and self.ready is None:
            steps = [snapshot.step for snapshot in self.world.usable_snapshots() if snapshot.step > self.world.floor]
            applied = [commit.step for commit in ledger.commits(self.world.floor) if commit.applied]
            highest = max(applied, default=-1) + (ledger.next_step - 1 in applied)  # as `highest_floor`
            self.ready = max((step for step in steps if step <= highest), default=None)

    def rewind(self) -> None:
        self.ready = None

    async def drop(self, ledger) -> None:
        if self.process.is_current:
            self.world.happened["compactions"] += 1
            self.world.floor = self.ready
        self.ready = None

    async def finish(self, ledger) -> None:
        """Do nothing: no snapshot is pruned."""
