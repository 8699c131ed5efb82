"""The lock of a run in a folder.

`<run>/lock` holds the `Owner` as JSON, and a thread renews its mtime every 5 seconds. `<run>/.flock` is locked with
flock while the job lives. They are two files, because on SMB a flock keeps others from reading.

On the owner's machine the flock decides: the kernel releases it however the process ends, and `break_lock` cannot take
it. Elsewhere the mtime decides, because some volumes do not tell other machines of a flock, and NFSv3 keeps that of a
dead machine forever.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import secrets
import socket
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from zoray.errors import RunError
from zoray.ledger.store.base import storage_error
from zoray.ledger.store.lock import (
    STALE_AFTER,
    JobNotes,
    Lock,
    Owner,
    Term,
    age_of_renewal,
    is_local,
    refusal,
    this_process,
)
from zoray.system.deleting import Proof, remove_file, start_of

_RENEW_SECONDS = 5.0
_FLOCK = ".flock"
_UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOLCK)


@dataclass(frozen=True, slots=True)
class FolderTerm(Term):
    """A term that lasts while the file `lock_path` holds its claim. Its notes are files beside that one."""

    lock_path: Path
    claim: bytes
    job: str
    epoch: int
    supervised: bool = False

    def holds(self) -> bool:
        try:
            # By name, because a deleted file has none, and NFS shows changes when a file is opened.
            return self.lock_path.read_bytes() == self.claim
        except FileNotFoundError:
            return False
        except OSError:
            return True  # the volume may come back; if it does not, the ledger cannot be written either

    def read_note(self, name: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return self.lock_path.with_name(name).read_bytes()
        return None

    def write_note(self, name: str, note: bytes) -> None:
        self.check()
        new = self.lock_path.with_name(f"{name}.{self.epoch}.tmp")
        try:
            new.write_bytes(note)
            self.check()
            new.replace(self.lock_path.with_name(name))
        except OSError as error:
            raise storage_error(error, self.lock_path.parent) from error

    def remove_note(self, name: str) -> None:
        for path in self.lock_path.parent.glob(f"{name}*"):  # also the drafts of coordinators that have died
            remove_file(path, Proof.of_job(self.lock_path.parent))


class FolderLock(Lock):
    """The lock of the run in a folder, on any machine that sees it."""

    term: FolderTerm
    lost = False
    """Whether the last renewal found that the run was taken or deleted."""

    def __init__(self, folder: Path) -> None:
        self.path = folder.absolute() / "lock"
        self.term = FolderTerm(self.path, b"", "", 0)
        self._fd = -1
        self._open_files = ExitStack()
        self._guard = threading.Lock()
        self._released = threading.Event()

    def acquire(self, break_lock: bool = False) -> Self:
        try:
            with ExitStack() as files:
                fd = _open(self.path, files)
                held = self._flock(files)
                owner = _read_owner(fd)
                if not os.path.samestat(os.fstat(fd), os.stat(self.path)):
                    raise OSError(errno.ESTALE, "its folder was replaced at this moment")
                self._require_free(fd, held, owner, break_lock)
                if held:  # by a machine that is gone
                    remove_file(self.path.with_name(_FLOCK), Proof.of_job(self.path.parent))
                    if self._flock(files):
                        raise self._refusal({}, None)
                self.term = self._write_claim(fd, secrets.token_hex(6), 1)
                self._open_files = files.pop_all()
        except OSError as error:
            raise storage_error(error, self.path.parent) from error
        self._fd = fd
        self._is_acquired = True
        self.lost = False
        self._released = threading.Event()
        threading.Thread(target=self._keep_renewing, args=(self._released,), daemon=True, name="lock").start()
        return self

    def renew(self) -> bool:
        """Show other machines that this process is alive, and return whether the run is still its own."""
        with self._guard:
            if not self._is_acquired:
                return False
            self.lost = self.lost or not self.term.holds()
            if not self.lost:
                with suppress(OSError):
                    os.utime(self._fd)  # only the file's owner may name a time
            return not self.lost

    def supervise(self, notes: JobNotes) -> Term:
        return replace(self.term, supervised=True)

    def next_term(self) -> Term:
        with self._guard:
            self.term = replace(self._write_claim(self._fd, self.term.job, self.term.epoch + 1), supervised=True)
            return self.term

    def release(self) -> None:
        with self._guard:
            if not self._is_acquired:
                return
            self._is_acquired = False
            self._released.set()
            with suppress(OSError):
                if self.path.read_bytes() == self.term.claim:
                    os.ftruncate(self._fd, 0)
            self._fd = -1
            self._open_files.close()

    def _keep_renewing(self, released: threading.Event) -> None:
        while not released.wait(_RENEW_SECONDS) and self.renew():
            pass

    def _flock(self, files: ExitStack) -> bool | None:
        """Take the flock until `files` is closed, and return what `_is_held` does."""
        fd = _open(self.path.with_name(_FLOCK), files)
        files.callback(_unlock, fd)  # a child process may have the file open too
        return _is_held(fd, fcntl.LOCK_EX)

    def _require_free(self, fd: int, held: bool | None, owner: Owner | None, break_lock: bool) -> None:
        if owner and is_local(owner) and held:
            raise self._refusal(owner, None)
        # A process that has just taken the flock has not written its claim yet.
        is_taken = _seems_alive(fd, held, owner) if owner else held
        if is_taken and not break_lock:
            raise self._refusal(owner or {}, _age(fd))

    def _write_claim(self, fd: int, job: str, epoch: int) -> FolderTerm:
        claim = json.dumps({**this_process(self.path.parent.name, self.guest), "job": job, "epoch": epoch}).encode()
        # In this order the file is never empty, which would mean that the run is free.
        written = 0
        while written < len(claim):  # on a nearly full disk, a call writes only a part
            written += os.pwrite(fd, claim[written:], written)
        os.ftruncate(fd, len(claim))
        os.fsync(fd)
        return FolderTerm(self.path, claim, job, epoch)

    def _refusal(self, owner: Owner, age: float | None) -> RunError:
        return refusal(self.path.parent.name, str(self.path), owner, age)


def held_by(folder: Path) -> Owner | None:
    """Return who has the run in a folder, or None if nobody does or its lock cannot be read."""
    with suppress(OSError), ExitStack() as files:
        fd = _open(folder / "lock", files, os.O_RDONLY)
        owner = _read_owner(fd)
        if owner is None:
            return None
        held = (folder / _FLOCK).exists() and _is_held(_open(folder / _FLOCK, files, os.O_RDONLY), fcntl.LOCK_SH)
        return owner if _seems_alive(fd, held, owner) else None
    return None


def was_locked(folder: Path) -> bool:
    """Return whether a folder has the two files of a lock, with what a job leaves in them."""
    claim = start_of(folder / "lock")
    is_claim = claim is not None and (not claim or claim.startswith(b'{"host": '))
    return is_claim and start_of(folder / _FLOCK) == b""


def _open(path: Path, files: ExitStack, flags: int = os.O_RDWR | os.O_CREAT) -> int:
    fd = os.open(path, flags, 0o644)
    files.callback(os.close, fd)
    return fd


def _unlock(fd: int) -> None:
    with suppress(OSError):
        fcntl.flock(fd, fcntl.LOCK_UN)


def _is_held(fd: int, kind: int) -> bool | None:
    """Take the flock if it is free. Return whether another process has it, or None if the volume has no flock."""
    for attempt in range(10):
        try:
            fcntl.flock(fd, kind | fcntl.LOCK_NB)
            return False
        except (BlockingIOError, PermissionError):  # SMB reports the second
            time.sleep(0.002 * attempt)  # it may be `held_by`, which has the lock for an instant
        except OSError as error:
            if error.errno in _UNSUPPORTED:
                return None
            raise
    return True


def _seems_alive(fd: int, held: bool | None, owner: Owner) -> bool:
    """Return whether the process that wrote the file still has the run."""
    has_flock = held if owner.get("host") == socket.gethostname() else None
    if has_flock is False:
        return False  # also in a new pod with the name of the last one
    return bool(has_flock and is_local(owner)) or _age(fd) < STALE_AFTER


def _age(fd: int) -> float:
    file = os.fstat(fd)
    return age_of_renewal(f"{file.st_dev}:{file.st_ino}", file.st_mtime)


def _read_owner(fd: int) -> Owner | None:
    """Return the file's owner, or None if it is empty. Another machine may have written only half of it."""
    content = os.pread(fd, 1 << 16, 0)
    if not content:
        return None
    with suppress(ValueError):
        owner = json.loads(content)
        if isinstance(owner, dict) and owner:
            return owner
    return {"host": "unknown", "pid": "unknown"}
