"""Ledgers that open in spite of damaged commits, for reading. Such a commit is an error only once it is read."""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from pathlib import Path

from zoray.errors import LedgerError
from zoray.ledger.commits import HEADER_SIZE, read_header
from zoray.ledger.disk import Files
from zoray.ledger.floor import FOLDER, SPARE, Floor
from zoray.ledger.framing import COMPACTED_MAGIC, decode_start
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import RunStore, StorageError
from zoray.ledger.store.bucket import BucketStore
from zoray.ledger.store.ledger import HEADER, BucketLedger
from zoray.system import presence

_HEADER_END = bytes(4)
"""How the header of every record ends: with the upper half of its step."""


def open_salvaged(store: RunStore, committed: int = 0) -> Ledger:
    """Open a run's ledger, with a warning in place of the error for a damaged commit.

    Args:
        committed: A step that the run is known to have reached. A last record before it is damaged, and not incomplete.
    """
    if isinstance(store, BucketStore):
        return _InBucket(store, committed)
    return _InFile(Path(store.locate("ledger")), committed)


class _InFile(Ledger):
    def __init__(self, folder: Path, committed: int) -> None:
        self._committed = committed
        commits = folder / "commits.bin"
        spare = folder.parent / FOLDER / SPARE
        size = commits.stat().st_size if presence.exists(commits) else -1
        is_lost = presence.exists(spare) and size < spare.stat().st_size
        # The spare is a ledger without records.
        files = Files(open=lambda _, flags: os.open(spare, flags)) if is_lost else Files()
        super().__init__(folder, writable=False, repair=False, files=files, quick=True)
        if is_lost:
            self.warnings = [f"{commits} is missing or cut short: only steps with a snapshot are left"]

    def _check_records(self, repair: bool) -> None:
        end = max(self._committed, self.floor_step)
        damage: list[str] = []
        while True:
            with suppress(LedgerError):
                super()._check_records(repair)
                if self.next_step >= end:
                    self.warnings += damage
                    return
            self.warnings = []
            damage.append(f"the commit of step {self.next_step} is missing or damaged")
            offset, step = self._next_record() or (self._files.size(self._fd), max(end, self.next_step + 1))
            self._offsets.extend([offset] * (step - self.next_step))
            self.head = self.hash_before(step)

    def _next_record(self) -> tuple[int, int] | None:
        """Return the offset and the step of the first record with a whole header behind the damaged one."""
        with mmap.mmap(self._fd, 0, access=mmap.ACCESS_READ) as content:
            position = self._offsets[-1] + HEADER_SIZE
            while (position := content.find(_HEADER_END, position + 1)) >= 0:
                offset = position + len(_HEADER_END) - HEADER_SIZE
                with suppress(LedgerError):
                    _, step = read_header(content[offset : offset + HEADER_SIZE])
                    if step > self.next_step:
                        return offset, step
        return None


class _InBucket(BucketLedger):
    def __init__(self, store: BucketStore, committed: int) -> None:
        self._committed = committed
        self._spare_floor: Floor | None = None
        stored = header = store.read(HEADER) or b""
        spare = store.read(f"{FOLDER}/{SPARE}") or b""
        with suppress(LedgerError):
            self._spare_floor, header = decode_start(spare, SPARE)
        super().__init__(store.objects, header, lambda: None, writable=False, repair=False, quick=True)
        if stored.removeprefix(COMPACTED_MAGIC) != self.stored_header:
            self.warnings.append(f"{store.locate(HEADER)} is missing or damaged: its copy in floor/{SPARE} is used")

    def hash_before(self, step: int) -> bytes:
        try:
            return super().hash_before(step)
        except LedgerError as error:
            if step < self.next_step or isinstance(error, StorageError):
                raise
            return b""  # no commit follows that it would check

    def _find_end(self, repair: bool) -> None:
        super()._find_end(repair=True)
        spare = self._spare_floor
        if spare and spare.step > self.floor_step:
            self.warnings = [f"the marker with the floor is missing or damaged: its copy in floor/{SPARE} is used"]
            self.floor = spare
        elif self.warnings and self._spans:
            self.warnings = [f"the commit of step {self.next_step} is missing or damaged"]
            self._next_step += self._slots.end - self._slot(self.next_step)
        if (end := max(self._committed, self.floor_step)) > self.next_step:
            self.warnings.append(f"commits before step {end} are missing or damaged")
            self._next_step = end

    def _slot(self, step: int) -> int:
        return super()._slot(step) if self._spans else self._slots.end  # without a marker, no commit can be found
