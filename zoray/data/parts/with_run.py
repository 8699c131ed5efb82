"""The folder `tokens/` of a run, in which its machines share what one of them has made of the data.

KEY.json          an index, or the counts of labels. The key stands for the data, the tokenizer and the task
files/KEY         the SHA-256 of the data files that have certain paths, sizes and times
parts/SHA256      the parts of all indexes
drafts/KEY/       what an unfinished preparation has tokenized of such files
turns/KEY/        who prepares, and its latest line of progress

All of it follows from the data. So it does no harm if two machines write the same, or if the folder is deleted.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from zoray.errors import reason
from zoray.ledger.store import open_store
from zoray.ledger.store.base import CONFIG, StorageError
from zoray.system import files as stores
from zoray.system.deleting import Proof
from zoray.system.progress import noting_progress, repeat_note

_log = logging.getLogger(__name__)

MAX_BYTES = 1 << 29
"""Limit on the size of a part, of a draft and of an index."""

_RESERVED_BYTES = 1 << 30
"""Space on the run's disk that tokens leave to the ledger and the snapshots."""

_TURN_TIMEOUT = 30.0
"""Seconds without a new note after which another machine takes over a preparation."""

_HEARTBEAT_SECONDS = 7.0
_HEARTBEATS = 25
"""Most notes in a row that only say that their writer is alive. It may hang."""

_POLL_SECONDS = 1.0
_NOTE_BYTES = 1024


class RunTokens:
    """The tokens of the run at a path or URI. What cannot be read counts as missing.

    Attributes:
        may_write: Whether this process stores what it makes. It ends with the first write that fails.
        is_full: Whether that failed for lack of room.
    """

    def __init__(self, run: str, may_write: bool = True) -> None:
        self.run = run
        self.address = f"{run}/tokens"
        self.may_write = may_write
        self.is_full = False

    def is_in_reach(self) -> bool:
        """Return whether this machine sees the run."""
        with suppress(OSError):
            return bool(stores.list_files(f"{self.run}/{CONFIG}"))
        return False

    def read(self, name: str, limit: int = MAX_BYTES) -> bytes | None:
        """Return at most `limit` bytes of a file, or None."""
        with suppress(OSError):
            return self.fetch(name, limit)
        return None

    def fetch(self, name: str, limit: int) -> bytes:
        """Return at most `limit` bytes of a file, or raise `OSError`."""
        path = f"{self.address}/{name}"
        if not stores.is_uri(path):
            # A link could name any file of a guest, and a pipe would never end.
            inside = os.path.join(os.path.realpath(self.address), name)
            if os.path.realpath(path) != inside or not os.path.isfile(path):
                raise OSError(f"{path} is missing, or no regular file")
        try:
            with stores.open_file(path) as file:
                # A local file's `read` allocates as much as it is asked for.
                return file.read(limit if stores.is_uri(path) else min(limit, os.path.getsize(path)))
        except OSError:
            raise
        except Exception as error:  # the client of an object store has its own kinds
            raise OSError(reason(error)) from error

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size in bytes of each file in a folder."""
        with suppress(OSError):
            return {file.name: file.size for file in stores.list_files(f"{self.address}/{folder}")}
        return {}

    def write(self, name: str, content: bytes) -> None:
        """Store a file if this process may. A failure is a warning: the run can do without."""
        if not self.may_write:
            return
        folder, _, file = f"{self.address}/{name}".rpartition("/")
        try:
            if not self.has_room(len(content)):
                raise OSError(errno.ENOSPC, f"less than {_RESERVED_BYTES >> 30} GiB would stay free")
            with stores.new_files(folder) as staging:
                (staging / file).write_bytes(content)
        except OSError as error:
            self._give_up(error)

    def has_room(self, size: int) -> bool:
        """Return whether this number of further bytes leaves room for the run itself."""
        return stores.free_bytes(self.run) >= size + _RESERVED_BYTES

    def remove(self, name: str) -> None:
        """Delete a file or a folder, if this process may."""
        if self.may_write or self.is_full:
            with suppress(OSError):
                stores.delete(f"{self.address}/{name}", Proof.of_job(self.run))

    def has_any(self) -> bool:
        """Return whether there is work that a new start would have to do again."""
        with suppress(OSError):
            return not {"parts", "drafts"}.isdisjoint(stores.list_names(self.address))
        return False

    def end_turns(self) -> None:
        """Let the replicas of a new job begin at once. The caller has the run's lock."""
        self.remove("turns")

    @contextmanager
    def turn[T](self, key: str, find: Callable[[], T | None]) -> Iterator[T | None]:
        """Yield what `find` finds, once another machine has made it; or None, if the block is to make it."""
        found = self._wait(key, find)
        if found is not None:
            yield found
            return
        try:
            with self._noting(f"turns/{key}/progress"):
                yield None
        finally:
            self.remove(f"turns/{key}")

    @contextmanager
    def _noting(self, note: str) -> Iterator[None]:
        """Write the block's lines of progress into a note, and between them that this process is alive."""
        ended = threading.Event()
        silences = 0

        def write_line(line: bytes) -> None:
            nonlocal silences
            silences = 0
            self.write(note, line)

        def beat() -> None:
            nonlocal silences
            while self.may_write and not ended.wait(_HEARTBEAT_SECONDS):
                if 0 < silences <= _HEARTBEATS:
                    self.write(note, secrets.token_hex(8).encode())
                silences += 1

        write_line(secrets.token_hex(8).encode())
        heart = threading.Thread(target=beat, daemon=True, name="tokens")
        heart.start()
        try:
            with noting_progress(write_line):
                yield
        finally:
            ended.set()
            heart.join()

    def _wait[T](self, key: str, find: Callable[[], T | None]) -> T | None:
        seen: bytes | None = None
        since = time.monotonic()
        while True:
            note = self.read(f"turns/{key}/progress", _NOTE_BYTES)  # first: it is removed after the result is written
            if (found := find()) is not None:
                return found
            if note != seen:
                seen = note
                since = time.monotonic()
                repeat_note(note or b"")
            lapses = int((time.monotonic() - since) / _TURN_TIMEOUT)
            # Of all that find this note so old, one wins. If it dies before its own note, the next lapse helps.
            if (note is None or lapses) and self._claim(f"{key}/{hashlib.sha256(note or b'').hexdigest()}-{lapses}"):
                return None
            time.sleep(_POLL_SECONDS)

    def _claim(self, name: str) -> bool:
        if self.may_write:
            try:
                return open_store(self.run).create(f"tokens/turns/{name}", secrets.token_hex(8).encode())
            except FileNotFoundError:  # the last turn has just ended
                return False
            except (OSError, StorageError) as error:
                self._give_up(error)
        return True

    def _give_up(self, error: Exception) -> None:
        self.may_write = False
        codes = {getattr(cause, "errno", None) for cause in (error, error.__cause__)}
        self.is_full = not codes.isdisjoint({errno.ENOSPC, errno.EDQUOT})
        if self.is_full:
            self.remove("drafts")
        _log.warning("tokens cannot be stored in %s, so each machine makes its own: %s", self.address, error)
