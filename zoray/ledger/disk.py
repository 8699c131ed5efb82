"""The system calls of a ledger in a folder, and their errors."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from zoray.errors import LedgerError
from zoray.system.files import flush_to_disk

FULL_DISK = (
    "make room on its volume (`zoray delete RUN` removes a run with its inputs; `zoray compact RUN` drops old commits, "
    "as compact=true does during a run)"
)

_MOST_AT_ONCE = 1 << 30
"""Most bytes in one read or write. From 2 GiB on, Linux transfers only a part, and macOS fails."""


@dataclass(frozen=True)
class Files:
    """The system calls of a ledger. Tests replace them by calls that fail."""

    open: Callable[[Path, int], int] = os.open
    size: Callable[[int], int] = lambda fd: os.fstat(fd).st_size
    read: Callable[[int, int, int], bytes] = os.pread
    write: Callable[[int, bytes, int], int] = os.pwrite
    truncate: Callable[[int, int], None] = os.ftruncate
    fsync: Callable[[int], None] = flush_to_disk
    close: Callable[[int], None] = os.close
    create: Callable[[Path], int] = lambda path: os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    rename: Callable[[Path, Path], None] = os.replace

    def read_all(self, fd: int, start: int, stop: int, path: Path) -> bytes:
        """Return a range of bytes of the file at `path`, or raise an `OSError` if the file ends before `stop`."""
        parts = []
        while start < stop:  # a call may return less than there is
            parts.append(self.read(fd, min(stop - start, _MOST_AT_ONCE), start))
            if not parts[-1]:
                raise OSError(errno.EIO, f"{path} ends at byte {start}")
            start += len(parts[-1])
        return b"".join(parts)

    def write_all(self, fd: int, data: bytes, offset: int) -> None:
        written = 0
        while written < len(data):  # on a nearly full disk, a call writes only a part
            written += self.write(fd, data[written : written + _MOST_AT_ONCE], offset + written)

    def sync_folders(self, path: Path) -> None:
        """Flush the two folders above a file to disk, so that its name survives a power failure."""
        for directory in (path.parent, path.parent.parent):
            fd = self.open(directory, os.O_RDONLY)
            self.fsync(fd)
            self.close(fd)


class ReadError(LedgerError, OSError):
    """A read of an open ledger has failed. Programs catch it as either kind."""


@contextmanager
def disk_errors(failure: str, path: Path, kind: type[LedgerError] = LedgerError) -> Iterator[None]:
    """Turn an `OSError` of the block into a `LedgerError`."""
    try:
        yield
    except OSError as error:
        advice = "check the path, its permissions and the free space; earlier commits are intact"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            advice = f"{FULL_DISK}. Earlier commits are intact, so resume once there is free space"
        elif error.errno == errno.ESTALE:
            advice = "another machine has compacted or replaced the run meanwhile: try again"
        raised = kind(f"{failure}: {error.strerror or error}", where=str(path), advice=advice)
        if isinstance(raised, OSError):
            raised.errno = error.errno
            raised.strerror = error.strerror
        raise raised from error
