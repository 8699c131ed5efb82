"""Ledgers that open in spite of damaged commits, for reading. Such a commit is an error only once it is read."""

from __future__ import annotations

import mmap
from contextlib import suppress
from pathlib import Path

from zoray._core.ledger.commits import HEADER_SIZE, read_header
from zoray._core.ledger.log import Files, Ledger
from zoray._core.store.base import RunStore, StorageError
from zoray._core.store.bucket import BucketStore
from zoray._core.store.ledger import HEADER, BucketLedger
from zoray.errors import LedgerError

_HEADER_END = bytes(4)
"""How the header of every record ends: with the upper half of its step."""


def open_salvaged(store: RunStore, committed: int = 0) -> Ledger:
    """Open a run's ledger, with a warning in place of the error for a damaged commit.

    Args:
        committed: A step that the run is known to have reached. A last record before it is damaged, and not incomplete.
    """
    if isinstance(store, BucketStore):
        header = store.read(HEADER) or b""
        return _InBucket(store.objects, header, lambda: None, writable=False, repair=False, quick=True)
    return _InFile(Path(store.locate("ledger")), committed)


class _InFile(Ledger):
    def __init__(self, folder: Path, committed: int) -> None:
        self._committed = committed
        super().__init__(folder, writable=False, repair=False, files=Files(), quick=True)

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
    def hash_before(self, step: int) -> bytes:
        try:
            return super().hash_before(step)
        except LedgerError as error:
            if step < self.next_step or isinstance(error, StorageError):
                raise
            return b""  # no commit follows that it would check

    def _find_end(self, repair: bool) -> None:
        super()._find_end(repair=True)
        if self.warnings and self._spans:
            self.warnings = [f"the commit of step {self.next_step} is missing or damaged"]
            self._next_step += self._slots.end - self._slot(self.next_step)
