"""The interface of a run's lock, which keeps two coordinators from writing one ledger. It needs no Ray.

A job holds the `Lock` from its start to its end. Within the job, each coordinator has a `Term`, and checks it before it
writes anything. A term with a higher epoch ends the one before.
"""

from __future__ import annotations

import json
import os
import socket
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Self

from zoray.errors import LedgerError, RunError

STALE_AFTER = 30.0
"""Seconds without a renewal after which another machine may take a run."""

Owner = dict[str, Any]
"""The process that holds a lock: `host`, `pid`, `since`, `run`, `system`, `job`, `epoch`, and perhaps `guest`."""

_renewals: dict[str, tuple[float, float]] = {}
"""For each lock, the time that its last renewal names, and the monotonic time when this process first saw that."""


class JobNotes:
    """Small values that the processes of a job share, by key. This base keeps none, which suits a single process."""

    def get(self, key: str) -> bytes | None:
        """Return a note, or None if there is none."""
        return None

    def put(self, key: str, note: bytes) -> None:
        """Write a note, or replace it."""

    def delete(self, key: str) -> None:
        """Delete a note, if there is one."""


class Term(ABC):
    """The right of one coordinator to write a run and to command its replicas. It can be sent to another machine.

    Its notes are for the later terms of the same job. They are quick to write, and are not durable.

    Attributes:
        claim: Content of the lock during the term, an `Owner` as JSON.
        job: Id that all terms under one lock share, and no others.
        epoch: Number of the term in its job, from 1.
        supervised: Whether another coordinator takes over if this one fails.
    """

    claim: bytes
    job: str
    epoch: int
    supervised: bool
    notes: JobNotes = JobNotes()

    @property
    def is_takeover(self) -> bool:
        """Return whether another coordinator of this job came before."""
        return self.epoch > 1

    @property
    def guest(self) -> str:
        """Return the name of the guest that leads the run, or empty if `zoray train` or `resume` does."""
        with suppress(ValueError, AttributeError):
            return str(json.loads(self.claim).get("guest", ""))
        return ""

    @abstractmethod
    def holds(self) -> bool:
        """Return whether the term lasts."""

    def check(self) -> None:
        """Raise a `LedgerError` if the term is over."""
        if not self.holds():
            raise taken_over()

    def read_note(self, name: str) -> bytes | None:
        """Return a note, or None if there is none. An earlier job may have left it."""
        return self.notes.get(f"{self.job}/{name}")

    def write_note(self, name: str, note: bytes) -> None:
        """Write a note or replace it, or raise a `LedgerError` if the term is over."""
        self.check()
        self.notes.put(f"{self.job}/{name}", note)

    def remove_note(self, name: str) -> None:
        """Delete a note, if there is one."""
        self.notes.delete(f"{self.job}/{name}")


class Lock(ABC):
    """The right to write one run. As a context manager it is acquired, unless it already is, and then released."""

    term: Term
    """Current term, once the lock is acquired."""

    guest = ""
    """Name of the guest for which it is acquired."""

    _is_acquired = False

    @abstractmethod
    def acquire(self, break_lock: bool = False) -> Self:
        """Take the run, or refuse at once. The lock is renewed in the background until `release`.

        Args:
            break_lock: Whether to take the run from another machine that has renewed its lock a moment ago.

        Raises:
            RunError: Another process has the run.
            StorageError: The lock cannot be written.
        """

    @abstractmethod
    def supervise(self, notes: JobNotes) -> Term:
        """Return the current term, for a coordinator in another process.

        Args:
            notes: Channel between the job's processes, for a store that is too slow to be one.
        """

    @abstractmethod
    def next_term(self) -> Term:
        """End the term of the coordinator, and begin that of its successor."""

    @abstractmethod
    def release(self) -> None:
        """Give the run back, if this process has it."""

    def __enter__(self) -> Self:
        return self if self._is_acquired else self.acquire()

    def __exit__(self, *raised: object) -> None:
        self.release()


def this_process(run: str, guest: str = "") -> Owner:
    """Describe this process as the owner of a run."""
    since = datetime.now(UTC).isoformat(timespec="seconds")
    owner = {"host": socket.gethostname(), "pid": os.getpid(), "since": since, "run": run, "system": _system()}
    return {**owner, "guest": guest} if guest else owner


def is_local(owner: Owner) -> bool:
    """Return whether an owner ran beside this process. A new pod or a rebooted machine may have its host name too."""
    return bool(owner.get("host") == socket.gethostname() and owner.get("system", _system()) == _system())


def age_of_renewal(place: str, renewed: float) -> float:
    """Return the seconds since the lock at a place was renewed.

    Args:
        renewed: Unix time of the renewal, by another machine's clock. If that clock is ahead, the time counts for which
            this process has seen no further renewal.
    """
    known = _renewals.get(place)
    if known is None or known[0] != renewed:
        known = _renewals[place] = (renewed, time.monotonic())
    return max(time.time() - renewed, time.monotonic() - known[1])


def _system() -> str:
    """Identify the running kernel, and the container within it."""
    with suppress(OSError):
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {os.readlink('/proc/self/ns/pid')}"
    return ""


def refusal(run: str, where: str, owner: Owner, age: float | None) -> RunError:
    """Return the error for a run whose owner was alive `age` seconds ago, or with None is alive for certain."""
    pid = owner.get("pid", "unknown")
    host = owner.get("host", "unknown")
    if age is None:
        what = f"The run {run} is being written by process {pid} on {host}."
        advice = f"stop it with `zoray stop {run}`; if that process hangs, end it: pid {pid} on host {host}"
    else:
        what = f"The run {run} may still be written by process {pid} on {host}, which was alive {age:.0f} s ago."
        advice = f"try again in {STALE_AFTER:.0f} s; if that machine is gone, use `--break-lock`"
    return RunError(what, where=where, advice=advice)


def taken_over() -> LedgerError:
    """Return the error for a writer that has been replaced."""
    return LedgerError("another coordinator has taken this run over", advice="follow that one: `zoray list`")
