"""The lock of a run: two coordinators never write one ledger.

`<run>/lock` says who has the run (JSON: host, pid, since, run, system, job, epoch), and a thread renews its mtime every
5 seconds. `<run>/.flock` is locked with flock while the job lives. They are two files, because on SMB a flock keeps
others from reading.

On the owner's machine the flock decides: the kernel releases it however the process ends. Elsewhere the mtime does,
because some volumes do not tell other machines of a flock, and NFSv3 keeps that of a dead machine forever.

Within a job, each coordinator has a `Term`, and reads `lock` before it writes anything. A higher epoch ends the term.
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
from typing import Any

from actors.storage._owner import is_local, this_process
from zoray._core.runs import storage_error
from zoray._core.store.base import taken_over
from zoray.errors import RunError

STALE_AFTER = 30.0
"""Seconds without a renewal after which another machine may take a run."""

_RENEW_SECONDS = 5.0
_FLOCK = ".flock"
_UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOLCK)


@dataclass(frozen=True, slots=True)
class Term:
    """The right of one coordinator to write a run and to command its replicas, on any machine that sees the folder.

    Attributes:
        lock_path, claim: are the lock's file, and its content during the term.
        job: is the same for all terms under one lock, and for no others.
        epoch: is 1 in the first term of a job, and higher in each later one.
        supervised: says whether another coordinator takes over if this one fails.
    """

    lock_path: Path
    claim: bytes
    job: str
    epoch: int
    supervised: bool = False

    @property
    def is_takeover(self) -> bool:
        """Return whether another coordinator of this job came before."""
        return self.epoch > 1

    def holds(self) -> bool:
        """Return whether the term lasts."""
        try:
            # By name, because a deleted file has none, and NFS shows changes when a file is opened.
            return self.lock_path.read_bytes() == self.claim
        except FileNotFoundError:
            return False
        except OSError:
            return True  # the volume may come back; if it does not, the ledger cannot be written either

    def check(self) -> None:
        """Raise LedgerError if the term is over."""
        if not self.holds():
            raise taken_over()


class RunLock:
    """The right to write one run. As a context manager it is acquired, unless it was, and released.

    Attributes:
        path: is the file, `<run>/lock`.
        lost: says whether another machine has taken the run, or the file is gone: stop writing.
        term: is the current one, once the lock is acquired.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder.absolute() / "lock"
        self.lost = False
        self.term = Term(self.path, b"", "", 0)
        self._fd = -1
        self._open_files = ExitStack()
        self._guard = threading.Lock()
        self._released = threading.Event()

    def acquire(self, break_lock: bool = False) -> RunLock:
        """Take the run, or refuse at once. Return this lock.

        Args:
            break_lock: says whether to take it from another machine even if that renewed its lock a moment ago. A
                process of this machine that holds the flock is alive for certain, and keeps the run.

        Raises:
            RunError: another process has the run.
            StorageError: the file cannot be written.
        """
        try:
            with ExitStack() as files:
                fd = _open(self.path, files)
                held = self._flock(files)
                owner = _read_owner(fd)
                if not os.path.samestat(os.fstat(fd), os.stat(self.path)):
                    raise OSError(errno.ESTALE, "its folder was replaced at this moment")
                self._require_free(fd, held, owner, break_lock)
                if held:  # by a machine that is gone
                    self.path.with_name(_FLOCK).unlink(missing_ok=True)
                    if self._flock(files):
                        raise self._refusal({}, None)
                self.term = self._write_claim(fd, secrets.token_hex(6), 1)
                self._open_files = files.pop_all()
        except OSError as error:
            raise storage_error(error, self.path.parent) from error
        self._fd = fd
        self.lost = False
        self._released = threading.Event()
        threading.Thread(target=self._keep_renewing, args=(self._released,), daemon=True, name="lock").start()
        return self

    def renew(self) -> bool:
        """Show other machines that this process is alive. Return whether the run is still its own."""
        with self._guard:
            if self._fd < 0:
                return False
            self.lost = self.lost or not self.term.holds()
            if not self.lost:
                with suppress(OSError):
                    os.utime(self._fd)  # only the file's owner may name a time
            return not self.lost

    def next_term(self) -> Term:
        """End the term of the coordinator, and begin that of its successor."""
        with self._guard:
            self.term = replace(self._write_claim(self._fd, self.term.job, self.term.epoch + 1), supervised=True)
            return self.term

    def release(self) -> None:
        """Give the run back. Releasing twice does nothing."""
        with self._guard:
            fd = self._fd
            self._fd = -1
            if fd < 0:
                return
            self._released.set()
            with suppress(OSError):
                if self.path.read_bytes() == self.term.claim:
                    os.ftruncate(fd, 0)
            self._open_files.close()

    def __enter__(self) -> RunLock:
        return self if self._fd >= 0 else self.acquire()

    def __exit__(self, *raised: object) -> None:
        self.release()

    def _keep_renewing(self, released: threading.Event) -> None:
        while not released.wait(_RENEW_SECONDS) and self.renew():
            pass

    def _flock(self, files: ExitStack) -> bool | None:
        """Take the flock until `files` is closed, and return what `_is_held` does."""
        fd = _open(self.path.with_name(_FLOCK), files)
        files.callback(_unlock, fd)  # a child process may have the file open too
        return _is_held(fd, fcntl.LOCK_EX)

    def _require_free(self, fd: int, held: bool | None, owner: dict[str, Any] | None, break_lock: bool) -> None:
        if owner and is_local(owner) and _has_flock(fd, held, owner):
            raise self._refusal(owner, None)
        # A process that has just taken the flock has not written its claim yet.
        is_taken = _seems_alive(fd, held, owner) if owner else held
        if is_taken and not break_lock:
            raise self._refusal(owner or {}, _age(fd))

    def _write_claim(self, fd: int, job: str, epoch: int) -> Term:
        claim = json.dumps({**this_process(self.path.parent.name), "job": job, "epoch": epoch}).encode()
        # In this order the file is never empty, which would mean that the run is free.
        os.pwrite(fd, claim, 0)
        os.ftruncate(fd, len(claim))
        os.fsync(fd)
        return Term(self.path, claim, job, epoch)

    def _refusal(self, owner: dict[str, Any], age: float | None) -> RunError:
        return _refusal(self.path.parent.name, str(self.path), owner, age)


def _refusal(run: str, where: str, owner: dict[str, Any], age: float | None) -> RunError:
    """Return the error for a run whose owner was alive `age` seconds ago, or is so for certain."""
    pid = owner.get("pid", "unknown")
    host = owner.get("host", "unknown")
    if age is None:
        what = f"The run {run} is being written by process {pid} on {host}."
        advice = f"stop it with `zoray stop {run}`; if that process hangs, end it: pid {pid} on host {host}"
    else:
        what = f"The run {run} may still be written by process {pid} on {host}, which was alive {age:.0f} s ago."
        advice = f"try again in {STALE_AFTER:.0f} s; if that machine is gone, use `--break-lock`"
    return RunError(what, where=where, advice=advice)


def held_by(folder: Path) -> dict[str, Any] | None:
    """Return who has the run of a folder (host, pid, since, run), or None if nobody, or if its lock cannot be read."""
    with suppress(OSError), ExitStack() as files:
        fd = _open(folder / "lock", files, os.O_RDONLY)
        owner = _read_owner(fd)
        if owner is None:
            return None
        held = (folder / _FLOCK).exists() and _is_held(_open(folder / _FLOCK, files, os.O_RDONLY), fcntl.LOCK_SH)
        return owner if _seems_alive(fd, held, owner) else None
    return None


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


def _seems_alive(fd: int, held: bool | None, owner: dict[str, Any]) -> bool:
    """Return whether the process that wrote the file still has the run."""
    has_flock = _has_flock(fd, held, owner) if owner.get("host") == socket.gethostname() else None
    if has_flock is False:
        return False  # also in a new pod with the name of the last one
    return bool(has_flock and is_local(owner)) or _age(fd) < STALE_AFTER


def _has_flock(fd: int, held: bool | None, owner: dict[str, Any]) -> bool | None:
    """Return `held`, unless the owner is of an earlier release. These name no system, and flock `lock` itself."""
    if held or "system" in owner:
        return held
    held = _is_held(fd, fcntl.LOCK_SH)
    _unlock(fd)
    return held


def _age(fd: int) -> float:
    return max(0.0, time.time() - os.fstat(fd).st_mtime)


def _read_owner(fd: int) -> dict[str, Any] | None:
    """Return the content of the file, or None if it is empty.

    Content that cannot be read may be half written by another machine.
    """
    content = os.pread(fd, 1 << 16, 0)
    if not content:
        return None
    with suppress(ValueError):
        owner = json.loads(content)
        if isinstance(owner, dict) and owner:
            return owner
    return {"host": "unknown", "pid": "unknown"}
