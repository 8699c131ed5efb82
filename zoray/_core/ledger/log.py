"""The ledger: a hash-chained file of commits. Base weights and ledger give the weights of any step.

The file `commits.bin` has a header, then the records of steps 0, 1, 2, ... (`zoray._core.ledger.commits`):

    8-byte magic | u32 length of the JSON | JSON with sorted keys | sha256 of all before | records

Each hash covers the one before it, so a changed, moved or missing record is noticed. One process writes, and others may
read at the same time.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import shutil
import struct
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zoray._core.ledger.commits import HASH_SIZE, HEADER_SIZE, Commit, check_hash, has_pace, read_header
from zoray._core.ledger.header import Header
from zoray._core.system.files import flush_to_disk, new_files
from zoray.errors import LedgerError

MAGIC = b"ZORAYLG2"
OLD_MAGIC = b"ZORAYLG1"
"""Start of a ledger from before release 0.2.0."""

_START = struct.Struct("<8sI")

_CHECKED_TAIL = 64 << 20
"""Bytes at the end of a ledger whose hashes are checked even if it is opened quickly."""

READ_CHUNK = 16 << 20
"""Bytes of commits that a replay holds at a time."""

_MOST_AT_ONCE = 1 << 30
"""Bytes of one system call. From 2 GiB on, Linux moves only a part, and macOS refuses."""

_REPAIR = "restore the file from a copy, or keep the commits before with `zoray resume RUN --repair`"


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


_OS = Files()


class Ledger(AbstractContextManager["Ledger"]):
    """An open ledger, made by `create` or `open`. A context manager that closes the file.

    All methods raise a `LedgerError` if they fail, with the byte offset if a record is damaged.

    Attributes:
        path: File of commits.
        header: JSON object that `create` was given.
        genesis: Hash of the header (32 bytes). It stands in for the commit before step 0.
        head: Hash of the last commit, or `genesis` (32 bytes).
        warnings: One sentence for each incomplete or damaged record that was left out.
    """

    def __init__(self, folder: Path, writable: bool, repair: bool, files: Files, quick: bool = False) -> None:
        self.path = folder / "commits.bin"
        self._files = files
        self._writable = writable
        self.warnings: list[str] = []
        with _disk_errors("cannot open the ledger", self.path):
            self._fd = files.open(self.path, os.O_RDWR if writable else os.O_RDONLY)
            try:
                self.stored_header = self._read_header()
                self.header, self.genesis = decode_header(self.stored_header, f"{self.path}, byte 0")
                start = len(self.stored_header)
                self.head = self.genesis
                self._offsets = array("Q", [start])  # where each record starts, and where the last one ends
                if quick and not repair:
                    self._skip_old_records()
                self._check_records(repair)
                if writable:
                    self._truncate_and_sync()
            except BaseException:
                self.close()
                raise

    @classmethod
    def create(cls, folder: Path | str, header: Mapping[str, Any], *, files: Files = _OS) -> Ledger:
        """Make a folder with an empty ledger, and open the ledger for writing."""
        path = Path(folder) / "commits.bin"
        if path.exists():
            raise LedgerError("there is a ledger already", where=str(path), advice="resume that run, or name another")
        with _disk_errors("cannot create the ledger", path), new_files(str(folder)) as staging:
            (staging / path.name).write_bytes(encode_header(header))
        return cls(path.parent, writable=True, repair=False, files=files)

    @classmethod
    def open(
        cls,
        folder: Path | str,
        *,
        writable: bool = False,
        repair: bool = False,
        quick: bool = False,
        files: Files = _OS,
    ) -> Ledger:
        """Open the ledger of `folder` and check every hash.

        A crash in the middle of an append leaves an incomplete last record. It is left out, with a warning.

        Args:
            writable: Whether to open for appending, and remove an incomplete last record from the file.
            repair: Whether to remove a damaged record and all after it, keeping a copy. It implies `writable`.
            quick: Whether to check the hashes of the last 64 MiB only, so that a ledger of gigabytes opens at
                once. An earlier record is checked when it is read.
        """
        return cls(Path(folder), writable or repair, repair, files, quick)

    @property
    def next_step(self) -> int:
        """Return the first step without a commit, which is also the number of commits."""
        return len(self._offsets) - 1

    def append(self, commit: Commit) -> None:
        """Write `commit` to disk. Once this returns, the commit survives a crash."""
        record = commit.encode()
        end = self._offsets[-1]
        if (commit.step, commit.previous) != (self.next_step, self.head):
            raise LedgerError(f"the commit of step {commit.step} does not follow the ledger", where=str(self.path))
        with self._writing(f"step {commit.step} is not committed"):
            try:
                written = 0
                while written < len(record):  # on a nearly full disk, a call writes only a part
                    written += self._files.write(self._fd, record[written : written + _MOST_AT_ONCE], end + written)
                self._files.fsync(self._fd)
            except OSError:
                # If this fails too, `_writing` refuses the next append, and the next `open` removes the rest.
                with suppress(OSError):
                    self._files.truncate(self._fd, end)
                raise
        self._offsets.append(end + len(record))
        self.head = commit.hash

    def fill_from(self, source: Ledger) -> None:
        """Copy all commits of a ledger with the same header into this empty one, and check them on the way."""
        with self._writing("the ledger is not copied"), self.path.open("ab") as file:
            for commit in source.commits():
                self._offsets.append(self._offsets[-1] + file.write(commit.encode()))
            file.flush()
            flush_to_disk(file.fileno())
        self.head = source.head

    def cut(self, step: int) -> None:
        """Remove the commits of `step` and later for good."""
        end, _ = self._span(step, self.next_step)
        with self._writing(f"the commits from step {step} on are not removed"):
            head = self.hash_before(step)
            self._files.truncate(self._fd, end)
            self._files.fsync(self._fd)
        self.head = head
        del self._offsets[step + 1 :]

    def follows(self, step: int, head: bytes) -> bool:
        """Take in what the writer has appended. Return whether the commit before `step` is known to have this hash.

        If it is not, the ledger may have been cut. Only opening it again tells.
        """
        try:
            if self.next_step < step:
                self._read_appended(step)
            return self.next_step >= step and self.hash_before(step) == head
        except (LedgerError, OSError):
            return False

    def commits(self, start: int = 0, stop: int | None = None) -> Iterator[Commit]:
        """Read and check the commits of steps `start` to `stop - 1`. Without `stop`, read to the end."""
        stop = self.next_step if stop is None else stop
        self._require_steps(start, stop)
        previous = self.hash_before(start)
        for step, record in enumerate(self._records(start, stop), start):
            try:
                commit = Commit.decode(record, previous)
            except LedgerError as error:
                raise self._damage(error.what, step) from error
            previous = commit.hash
            yield commit

    def chunks(self, start: int = 0, stop: int | None = None) -> Iterator[list[Commit]]:
        """Yield what `commits` does, in lists that fit into memory."""
        stop = self.next_step if stop is None else stop
        while start < stop:
            end = min(stop, self.end_of_chunk(start))
            yield list(self.commits(start, end))
            start = end

    def end_of_chunk(self, start: int) -> int:
        """Return the step after the commits from `start` on that have 16 MiB together; there is at least one."""
        first, _ = self._span(start, start + 1)
        return max(start + 1, bisect_right(self._offsets, first + READ_CHUNK) - 1)

    def records(self, start: int, stop: int) -> bytes:
        """Return the encoded records of steps `start` to `stop - 1`, unchecked: the receiver checks them."""
        return self._read(*self._span(start, stop))

    def hash_before(self, step: int) -> bytes:
        """Return the hash of the last commit before `step`, or that of the header for step 0."""
        end, _ = self._span(step, step)
        return self._read(end - HASH_SIZE, end)

    def close(self) -> None:
        """Close the file. Closing twice does nothing."""
        if self._fd >= 0:
            self._files.close(self._fd)
        self._fd = -1

    def __exit__(self, *raised: object) -> None:
        self.close()

    @contextmanager
    def _writing(self, failure: str) -> Iterator[None]:
        """Refuse to write if the file's size has changed: another process writes, or the last write failed."""
        if not self._writable:
            raise LedgerError("the ledger is open for reading only", where=str(self.path))
        with _disk_errors(failure, self.path):
            if self._files.size(self._fd) != self._offsets[-1]:
                what = "the file was changed by another process, or by a failed write"
                raise LedgerError(what, where=str(self.path), advice="open the ledger again")
            yield

    def _read_appended(self, step: int) -> None:
        self.close()
        self._fd = self._files.open(self.path, os.O_RDONLY)  # NFS shows changes when a file is opened
        self.warnings = []
        self._check_records(repair=False)

    def _records(self, start: int, stop: int) -> Iterator[bytes]:
        return (self.records(step, step + 1) for step in range(start, stop))

    def _damage(self, what: str, step: int) -> LedgerError:
        return LedgerError(what, where=f"{self.path}, byte {self._offsets[step]}", advice=_REPAIR)

    def _span(self, start: int, stop: int) -> tuple[int, int]:
        """Return the byte range of the records of steps `start` to `stop - 1`."""
        self._require_steps(start, stop)
        return self._offsets[start], self._offsets[stop]

    def _require_steps(self, start: int, stop: int) -> None:
        if not 0 <= start <= stop <= self.next_step:
            raise LedgerError(f"no commits {start} to {stop}: there are {self.next_step}", where=str(self.path))

    def _read(self, start: int, stop: int) -> bytes:
        parts = []
        while start < stop:  # a call may return less than there is
            parts.append(self._files.read(self._fd, min(stop - start, _MOST_AT_ONCE), start))
            if not parts[-1]:
                raise OSError(errno.EIO, f"{self.path} ends at byte {start}")
            start += len(parts[-1])
        return b"".join(parts)

    def _has_only_zeros(self, start: int, stop: int) -> bool:
        chunks = (self._read(at, min(at + READ_CHUNK, stop)) for at in range(start, stop, READ_CHUNK))
        return not any(chunk.strip(b"\0") for chunk in chunks)

    def _read_header(self) -> bytes:
        size = self._files.size(self._fd)
        magic, length = _START.unpack(self._read(0, min(_START.size, size)).ljust(_START.size))
        if magic == OLD_MAGIC:
            what = "this ledger is of a version of Zoray before 0.2.0"
            raise LedgerError(what, where=str(self.path), advice="convert the run with `zoray migrate RUN`")
        return self._read(0, min(_START.size + length + HASH_SIZE, size))

    def _skip_old_records(self) -> None:
        """Find the offsets of the records before the tail, without reading more than their headers."""
        tail = self._files.size(self._fd) - _CHECKED_TAIL
        if tail - self._offsets[0] < HEADER_SIZE:
            return
        with suppress(LedgerError):
            self._skip_equal_records(tail)
        with suppress(LedgerError):  # `_check_records` will say what is wrong
            while True:
                offset = self._offsets[-1]
                length, step = read_header(self._read(offset, offset + HEADER_SIZE))
                if step != self.next_step or offset + length > tail - HEADER_SIZE:
                    break
                self._offsets.append(offset + length)
        self.head = self.hash_before(self.next_step)

    def _skip_equal_records(self, tail: int) -> None:
        """Compute the offsets of the records before `tail`, if the batch has not changed up to there."""
        start = self._offsets[0]
        length, _ = read_header(self._read(start, start + HEADER_SIZE))
        count = (tail - start) // length
        end = start + count * length
        header = self._read(end, end + HEADER_SIZE)
        if read_header(header) == (length, count) and not has_pace(header):
            self._offsets = array("Q", range(start, end + 1, length))

    def _check_records(self, repair: bool) -> None:
        """Find the byte offset of each record, up to the end of the file or the first damaged record."""
        size = self._files.size(self._fd)
        while (offset := self._offsets[-1]) < size:
            end = offset + HEADER_SIZE
            try:
                length, step = read_header(self._read(offset, min(end, size)))
                if step != self.next_step:
                    raise LedgerError(f"step {step} is where step {self.next_step} should be")
                end = offset + length
                self.head = check_hash(self._read(offset, min(end, size)), self.head)
            except LedgerError as error:
                # After an interrupted append the file ends, or has only zeros, which the file system has filled in.
                if self._has_only_zeros(end, size):
                    self.warnings.append(f"the record of step {self.next_step} is incomplete and ignored: {error.what}")
                elif repair:
                    copy = shutil.copyfile(self.path, self.path.with_name(f"damaged-at-{offset}.bin"))
                    self.warnings.append(f"{error.what}: only the commits before it are kept; all are still in {copy}")
                else:
                    raise self._damage(error.what, self.next_step) from error
                return
            self._offsets.append(end)

    def _truncate_and_sync(self) -> None:
        """Remove what follows the last good record, and fsync: a process that died may not have done so."""
        if self._files.size(self._fd) > self._offsets[-1]:
            self._files.truncate(self._fd, self._offsets[-1])
        self._files.fsync(self._fd)
        for directory in (self.path.parent, self.path.parent.parent):
            fd = self._files.open(directory, os.O_RDONLY)
            self._files.fsync(fd)
            self._files.close(fd)


def encode_header(header: Mapping[str, Any]) -> bytes:
    """Return the bytes that a ledger begins with."""
    text = json.dumps(header, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()
    data = _START.pack(MAGIC, len(text)) + text
    return data + hashlib.sha256(data).digest()


def decode_header(data: bytes, where: str) -> tuple[Header, bytes]:
    """Return the header that `encode_header` was given, and its hash."""
    if not data.startswith(MAGIC) or hashlib.sha256(data[:-HASH_SIZE]).digest() != data[-HASH_SIZE:]:
        raise LedgerError("the header is damaged", where=where, advice="restore the file from a copy")
    return json.loads(data[_START.size : -HASH_SIZE]), data[-HASH_SIZE:]


@contextmanager
def _disk_errors(failure: str, path: Path) -> Iterator[None]:
    """Turn an `OSError` of the block into a `LedgerError`."""
    try:
        yield
    except OSError as error:
        advice = "check the path, its permissions and the free space; earlier commits are intact"
        raise LedgerError(f"{failure}: {error.strerror or error}", where=str(path), advice=advice) from error
