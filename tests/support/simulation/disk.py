"""A disk in memory that forgets what was not synced, for the real `zoray.ledger.log.Ledger` to write on."""

from __future__ import annotations

import errno
import functools
import os
import random
import tempfile
from pathlib import Path

from tests.support.simulation.identity import HEADER
from zoray.ledger.disk import Files
from zoray.ledger.log import Ledger

FOLDER = Path("simulated-run")
_FILE = 3
_DIRECTORY = 4


class PowerCutError(BaseException):
    """The coordinator's machine is gone in the middle of a system call. No `except Exception` may survive it."""


@functools.cache
def empty_ledger() -> bytes:
    """The file of a ledger without commits."""
    with tempfile.TemporaryDirectory() as folder, Ledger.create(folder, HEADER) as ledger:
        return ledger.path.read_bytes()


class Disk:
    """A ledger's file in a page cache: a power cut leaves what is `durable`, and perhaps a part of the rest.

    `fault_in` counts system calls down to a fault, which is "cut" (before the call), "torn" (after part of a write, or
    after the call) or "full" (an OSError); `faults` counts those there were.
    """

    def __init__(self, rng: random.Random, *, fsync_works: bool = True) -> None:
        self._rng = rng
        self._fsync_works = fsync_works
        self.durable = empty_ledger()
        self._cached = bytearray(self.durable)
        self._unsynced: list[tuple[int, bytes] | int] = []
        self.fault_in: int | None = None
        self.fault = "cut"
        self.faults = 0

    def files(self) -> Files:
        """The system calls of this disk."""
        return Files(
            open=self._open,
            size=lambda fd: len(self._cached),
            write=self._write,
            truncate=self._truncate,
            read=lambda fd, count, offset: bytes(self._cached[offset : offset + count]),
            fsync=self._fsync,
            close=lambda fd: None,
        )

    def power_cut(self) -> None:
        """Lose what was not synced, except for a random first part of it."""
        data = bytearray(self.durable)
        kept = self._rng.randint(0, len(self._unsynced))
        for i, operation in enumerate(self._unsynced[:kept]):
            if isinstance(operation, int):
                _resize(data, operation)
                continue
            offset, content = operation
            if i == kept - 1:
                content = content[: self._rng.randint(0, len(content))]
                if self._rng.random() < 0.3:
                    # The length reached the disk, the content did not.
                    content = bytes(len(content))
            _put(data, offset, content)
        self.durable = bytes(data)
        self._cached = data
        self._unsynced = []
        self.fault_in = None

    def _open(self, path: Path, flags: int) -> int:
        self._finish(self._call())
        return _FILE if path == FOLDER / "commits.bin" else _DIRECTORY

    def _write(self, fd: int, data: bytes, offset: int) -> int:
        faulty = self._call()
        taken = self._rng.randint(1, len(data)) if faulty or self._rng.random() < 0.1 else len(data)
        _put(self._cached, offset, data[:taken])
        self._unsynced.append((offset, data[:taken]))
        self._finish(faulty)
        return taken

    def _truncate(self, fd: int, size: int) -> None:
        faulty = self._call()
        _resize(self._cached, size)
        self._unsynced.append(size)
        self._finish(faulty)

    def _fsync(self, fd: int) -> None:
        faulty = self._call()
        if self._fsync_works and fd == _FILE:
            self.durable = bytes(self._cached)
            self._unsynced = []
        self._finish(faulty)

    def _call(self) -> bool:
        """Count a system call. True: the power fails once the call has had its effect."""
        if self.fault_in is None:
            return False
        self.fault_in -= 1
        if self.fault_in > 0:
            return False
        self.fault_in = None
        self.faults += 1
        if self.fault == "full":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._finish(self.fault == "cut")
        return True

    @staticmethod
    def _finish(faulty: bool) -> None:
        if faulty:
            raise PowerCutError


def _resize(data: bytearray, size: int) -> None:
    del data[size:]
    data.extend(bytes(size - len(data)))


def _put(data: bytearray, offset: int, content: bytes) -> None:
    _resize(data, max(len(data), offset))
    data[offset : offset + len(content)] = content
