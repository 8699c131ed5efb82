"""The ledger: a hash-chained log of commits, one for each step. With the base weights, it gives any step's weights.

The file `commits.bin` has a header (`zoray.ledger.framing`), then the records of steps 0, 1, 2, ...
(`zoray.ledger.commits`). Each record's hash covers the previous hash, so a changed, moved or missing record is noticed.
One process writes, and others may read at the same time.

*Compacting* replaces the first records with a snapshot (checkpoint), to save space. The step of that snapshot is the
*floor*, and replay starts there. Compacting writes a new file and renames it, so a reader sees the old file until it
reopens the ledger.
"""

from __future__ import annotations

import os
import secrets
import shutil
import threading
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

from zoray.errors import LedgerError
from zoray.ledger.commits import HASH_SIZE, HEADER_SIZE, Commit, check_hash, has_pace, read_header
from zoray.ledger.disk import Files, ReadError, disk_errors
from zoray.ledger.floor import SPARE, Floor
from zoray.ledger.framing import (
    COMPACTED_MAGIC,
    FIRST_MAGIC,
    FRAME_PREFIX,
    decode_floor,
    decode_header,
    decode_start,
    encode_header,
    encode_start,
    frame_at,
)
from zoray.ledger.header import Header
from zoray.system import presence
from zoray.system.deleting import Proof, remove_file
from zoray.system.files import flush_to_disk, new_files

_DRAFT = ".compacting-"

_CHECKED_TAIL = 64 << 20
"""Bytes at the end of a ledger whose hashes are checked even if it is opened quickly."""

READ_CHUNK = 16 << 20
"""Bytes of commits that a replay holds at a time."""

_REPAIR = "restore the file from a copy, or keep the commits before with `zoray resume RUN --repair`"


_OS = Files()


class Ledger(AbstractContextManager["Ledger"]):
    """A hash-chained log with one commit for each step. `create` and `open` return it, as a context manager.

    All methods raise a `LedgerError` if they fail, with the byte offset if a record is damaged.

    A *compacted* ledger has replaced its first commits with a snapshot (checkpoint), whose step is the *floor*.

    Attributes:
        path: The file of commits.
        header: The JSON object that `create` was given.
        genesis: Hash of the header (32 bytes). The commit of step 0 has it as its `previous`.
        head: Hash of the last commit, or `genesis` if there is none (32 bytes).
        warnings: One sentence for each incomplete or damaged record that was left out.
        floor: The description of the floor, or None if the ledger was never compacted.
        floor_folder: Path or URI of the floor's snapshots.

    Example:
        Read the ledger of the run `sums`, from the example of `zoray.train`:

        >>> with zoray.Ledger.open("runs/sums/ledger") as ledger:
        ...     first, second = ledger.commits(start=0, stop=2)
        >>> first.previous == ledger.genesis, second.previous == first.hash
        (True, True)
    """

    stored_header: bytes
    header: Header
    genesis: bytes
    head: bytes
    _offsets: array[int]  # where each record starts, and where the last one ends

    def __init__(self, folder: Path, writable: bool, repair: bool, files: Files, quick: bool = False) -> None:
        self.path = folder / "commits.bin"
        self.floor_folder = str(folder / "floor")
        self.floor: Floor | None = None
        self._files = files
        self._writable = writable
        self._guard = threading.RLock()  # other threads read while `drop` replaces the file
        self.warnings: list[str] = []
        with disk_errors("cannot open the ledger", self.path):
            if writable:
                # Delete unfinished compactions first: a former writer that was only paused could rename one over the
                # file that is opened here.
                for draft in folder.glob(f"{_DRAFT}*"):
                    remove_file(draft, Proof.of_job(folder))
            self._fd = files.open(self.path, os.O_RDWR if writable else os.O_RDONLY)
            try:
                spare = self._read_start_or_spare()
                if quick and not repair:
                    self._skip_old_records()
                self._check_records(repair)
                self._require_floor()
                if spare:
                    self.warnings.append(f"the start of {self.path} is damaged: its copy in floor/{SPARE} is used")
                if writable:
                    self._files.write_all(self._fd, spare, 0)  # restore the start; the records' hashes match this copy
                    self._truncate_and_sync()
            except BaseException:
                self.close()
                raise

    @classmethod
    def create(cls, folder: Path | str, header: Mapping[str, Any], *, files: Files = _OS) -> Ledger:
        """Make a folder with an empty ledger, and open the ledger for writing."""
        path = Path(folder) / "commits.bin"
        if presence.exists(path):
            raise LedgerError("there is a ledger already", where=str(path), advice="resume that run, or name another")
        with disk_errors("cannot create the ledger", path), new_files(str(folder)) as staging:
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
        """Return the first step without a commit. It equals the number of commits, including dropped ones."""
        with self._guard:
            return self.first_step + len(self._offsets) - 1

    @property
    def first_step(self) -> int:
        """Return the step of the first commit that is not dropped."""
        return self.floor.first if self.floor else 0

    @property
    def floor_step(self) -> int:
        """Return the step from which replay begins: 0, unless the ledger is compacted."""
        return self.floor.step if self.floor else 0

    def append(self, commit: Commit) -> None:
        """Write `commit` to disk. Once this returns, the commit survives a crash."""
        record = commit.encode()
        end = self._offsets[-1]
        if (commit.step, commit.previous) != (self.next_step, self.head):
            raise LedgerError(f"the commit of step {commit.step} does not follow the ledger", where=str(self.path))
        with self._writing(f"step {commit.step} is not committed"):
            try:
                self._files.write_all(self._fd, record, end)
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
        self._fill(source, source.floor, source.next_step)

    def excerpt(self, folder: Path, floor: Floor | None, stop: int) -> Ledger:
        """Copy the commits before `stop` into an empty folder, as a ledger with this floor, and open it for reading."""
        (folder / "commits.bin").write_bytes(self.stored_header)
        with Ledger.open(folder, writable=True) as copy:
            copy._fill(self, floor, stop)
        copy = Ledger.open(folder, quick=True)
        copy.header = self.header  # whoever has opened the ledger may have upgraded it
        return copy

    def _fill(self, source: Ledger, floor: Floor | None, stop: int) -> None:
        if floor:
            self._rewrite(floor, self._offsets[-1:], lambda: None)
        with self._writing("the ledger is not copied"), self.path.open("ab") as file:
            for commit in source.commits(self.first_step, stop):
                self._offsets.append(self._offsets[-1] + file.write(commit.encode()))
            file.flush()
            flush_to_disk(file.fileno())
        self.head = source.hash_before(self.next_step)

    def cut(self, step: int) -> None:
        """Permanently remove the commits of `step` and all later steps."""
        self._require_above_floor(step)
        end, _ = self._span(step, self.next_step)
        with self._writing(f"the commits from step {step} on are not removed"):
            head = self.hash_before(step)
            self._files.truncate(self._fd, end)
            self._files.fsync(self._fd)
        self.head = head
        del self._offsets[step - self.first_step + 1 :]

    def drop(self, floor: Floor, confirm: Callable[[], None] = lambda: None) -> None:
        """Compact the ledger: permanently drop the commits before `floor.first`. A crash leaves the old file intact.

        Args:
            floor: The new floor. Its snapshots must be in `floor_folder` already.
            confirm: Function that raises an error if this process has lost the run's lock. It is called just before
                the file is replaced.
        """
        self._require_fit(floor)
        self._rewrite(floor, self._offsets[floor.first - self.first_step :], confirm)

    def sweep(self) -> None:
        """Free any space that dropped commits still take. Only a ledger in a bucket needs this after `drop`."""

    def bytes_before(self, step: int) -> int:
        """Return the size in bytes of the stored commits before `step`."""
        start, stop = self._span(self.first_step, step)
        return stop - start

    def follows(self, step: int, head: bytes) -> bool:
        """Return whether the ledger has a commit of `step - 1` with the hash `head`.

        If it lacks that step, it first reads what the writer has appended since it was opened. False may mean that the
        writer has cut the ledger: open it again to find out.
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
        """Yield the commits of steps `start` to `stop - 1` in lists of about 16 MiB."""
        stop = self.next_step if stop is None else stop
        while start < stop:
            end = min(stop, self.end_of_chunk(start))
            yield list(self.commits(start, end))
            start = end

    def end_of_chunk(self, start: int) -> int:
        """Return the step at which a chunk from `start` ends (exclusive). It has up to 16 MiB, or else one commit."""
        with self._guard:
            first, _ = self._span(start, start + 1)
            return max(start + 1, self.first_step + bisect_right(self._offsets, first + READ_CHUNK) - 1)

    def records(self, start: int, stop: int) -> bytes:
        """Return the encoded records of steps `start` to `stop - 1`, unchecked: the receiver checks them."""
        with self._guard, disk_errors("the ledger cannot be read", self.path, ReadError):
            return self._read(*self._span(start, stop))

    def hash_before(self, step: int) -> bytes:
        """Return the hash of the last commit before `step`, or that of the header for step 0."""
        with self._guard, disk_errors("the ledger cannot be read", self.path, ReadError):
            if self.floor and step in (0, self.first_step):
                return self.floor.previous if step else self.genesis
            if self.floor and step == self.floor.step:
                return self.floor.head
            end, _ = self._span(step, step)
            return self._read(end - HASH_SIZE, end)

    def close(self) -> None:
        """Close the file. Closing twice does nothing."""
        with self._guard:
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
        with disk_errors(failure, self.path):
            if self._files.size(self._fd) != self._offsets[-1]:
                what = "the file was changed by another process, or by a failed write"
                raise LedgerError(what, where=str(self.path), advice="open the ledger again")
            yield

    def _rewrite(self, floor: Floor, offsets: Sequence[int], confirm: Callable[[], None]) -> None:
        """Atomically replace the file with one that has this floor, and the records at these byte offsets."""
        start = encode_start(floor, self.stored_header)
        shift = len(start) - offsets[0]
        draft = self.path.with_name(f"{_DRAFT}{secrets.token_hex(8)}")
        with self._writing(f"no commit is dropped, which needs {offsets[-1] + shift:,} free bytes for a moment"):
            fd = self._files.create(draft)
            try:
                self._files.write_all(fd, start, 0)
                for at in range(offsets[0], offsets[-1], READ_CHUNK):
                    self._files.write_all(fd, self._read(at, min(at + READ_CHUNK, offsets[-1])), at + shift)
                self._files.fsync(fd)
                confirm()
                self._files.rename(draft, self.path)
            except Exception:
                with suppress(OSError):
                    self._files.close(fd)
                remove_file(draft, Proof.made(draft))
                raise
        with disk_errors("the compacted ledger may not be on disk", self.path):
            with self._guard:
                old = self._fd
                self._fd = fd
                self._offsets = array("Q", (offset + shift for offset in offsets))
                self.floor = floor
            self._writable = False  # until the rename is on disk: a power failure would lose later commits too
            self._files.close(old)
            self._files.sync_folders(self.path)
            self._writable = True

    def _read_appended(self, step: int) -> None:
        self.close()
        self._fd = self._files.open(self.path, os.O_RDONLY)  # NFS shows changes when a file is opened
        self.warnings = []
        floor, start = self._read_floor()
        if floor != self.floor:
            header = self.header  # whoever has opened the ledger may have upgraded it
            self._read_start(floor, start)
            self.header = header
        self._check_records(repair=False)

    def _records(self, start: int, stop: int) -> Iterator[bytes]:
        return (self.records(step, step + 1) for step in range(start, stop))

    def _damage(self, what: str, step: int) -> LedgerError:
        offset, _ = self._span(step, step)
        return LedgerError(what, where=f"{self.path}, byte {offset}", advice=self._repair_advice(step))

    def _repair_advice(self, step: int, advice: str = _REPAIR) -> str:
        if step >= self.floor_step:
            return advice
        return "restore the run from a copy: it cannot go back below its floor. `zoray export` still gives its weights"

    def _span(self, start: int, stop: int) -> tuple[int, int]:
        """Return the byte range of the records of steps `start` to `stop - 1`."""
        self._require_steps(start, stop)
        return self._offsets[start - self.first_step], self._offsets[stop - self.first_step]

    def _require_above_floor(self, step: int) -> None:
        if step < self.floor_step:
            what = f"the run cannot go back to step {step}: it is compacted up to step {self.floor_step}"
            raise LedgerError(what, where=str(self.path))

    def _require_fit(self, floor: Floor) -> None:
        """Refuse a floor that is below the current one, or whose snapshot comes from commits that were cut since."""
        self._require_above_floor(floor.step)
        if (self.hash_before(floor.step), self.hash_before(floor.first)) != (floor.head, floor.previous):
            raise LedgerError(f"the snapshot of step {floor.step} is of other commits", where=str(self.path))

    def _require_floor(self) -> None:
        """Refuse a ledger that ends below its floor: no snapshot is left from which replay could reach that step."""
        if self.next_step < self.floor_step:
            what = f"the record of step {self.next_step} is missing or damaged"
            raise LedgerError(what, where=str(self.path), advice=self._repair_advice(self.next_step))

    def _require_steps(self, start: int, stop: int) -> None:
        if 0 <= start < self.first_step:
            what = f"the commit of step {start} is dropped: the run is compacted up to step {self.floor_step}"
            raise LedgerError(what, where=str(self.path), advice="start again, from that step or a later one")
        if not 0 <= start <= stop <= self.next_step:
            raise LedgerError(f"no commits {start} to {stop}: there are {self.next_step}", where=str(self.path))

    def _read(self, start: int, stop: int) -> bytes:
        return self._files.read_all(self._fd, start, stop, self.path)

    def _has_only_zeros(self, start: int, stop: int) -> bool:
        chunks = (self._read(at, min(at + READ_CHUNK, stop)) for at in range(start, stop, READ_CHUNK))
        return not any(chunk.strip(b"\0") for chunk in chunks)

    def _read_start_or_spare(self) -> bytes:
        """Read the floor and the header, and return b"". If they are damaged, read their backup, and return that."""
        try:
            self._read_start(*self._read_floor())
            return b""
        except LedgerError:
            path = Path(self.floor_folder, SPARE)
            if not presence.exists(path):
                raise
        spare = path.read_bytes()
        self.floor, self.stored_header = decode_start(spare, str(path))
        self.header, self.genesis = decode_header(self.stored_header, str(path))
        self.head = self.floor.previous
        self._offsets = array("Q", [len(spare)])
        return spare

    def _read_floor(self) -> tuple[Floor | None, int]:
        """Return the floor, if the file begins with one, and the offset of the header."""
        if self._read(0, min(len(COMPACTED_MAGIC), self._files.size(self._fd))) != COMPACTED_MAGIC:
            return None, 0
        data = self._read_frame(0)
        return decode_floor(data, f"{self.path}, byte 0"), len(data)

    def _read_start(self, floor: Floor | None, offset: int) -> None:
        """Read the header at an offset, and forget all records."""
        self.floor = floor
        self.stored_header = self._read_frame(offset)
        self.header, self.genesis = decode_header(self.stored_header, f"{self.path}, byte {offset}")
        self.head = floor.previous if floor else self.genesis
        self._offsets = array("Q", [offset + len(self.stored_header)])

    def _read_frame(self, start: int) -> bytes:
        size = self._files.size(self._fd)
        magic, length = frame_at(self._read(start, min(start + FRAME_PREFIX.size, size)))
        if magic == FIRST_MAGIC:
            what = "this ledger has Zoray's first format"
            raise LedgerError(what, where=str(self.path), advice="convert the run with `zoray migrate RUN`")
        return self._read(start, min(start + length, size))

    def _skip_old_records(self) -> None:
        """Find the offsets of the records before the last 64 MiB from their headers alone, without checking hashes."""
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
        """Compute the offsets of the records before byte `tail` without reading them, if all have the same length.

        They have, as long as the run's batch size has not changed.
        """
        start = self._offsets[0]
        length, _ = read_header(self._read(start, start + HEADER_SIZE))
        count = (tail - start) // length
        end = start + count * length
        header = self._read(end, end + HEADER_SIZE)
        if read_header(header) == (length, self.first_step + count) and not has_pace(header):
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
                elif repair and self.next_step >= self.floor_step:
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
        self._files.sync_folders(self.path)
