"""Locks a run and waits for its store, whichever kind that is."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

from actors.storage._bucket_lock import BucketLock, BucketTerm, living_owner
from actors.storage.lock import RunLock, Term, held_by
from zoray._core.runs import RunFolder
from zoray._core.store.bucket import BucketStore
from zoray.errors import LedgerError

R = TypeVar("R")

_threads = ThreadPoolExecutor(256, "store")
"""asyncio's own are few, and a commit must not queue behind the reads of replicas that join."""


def lock_of(folder: RunFolder) -> RunLock:
    """Return the run's lock, which is not acquired yet."""
    return BucketLock(folder.store) if isinstance(folder.store, BucketStore) else RunLock(folder.path)


def owner_of(folder: RunFolder) -> dict[str, Any] | None:
    """Return who has the run (host, pid, since, run), or None if nobody."""
    if isinstance(folder.store, BucketStore):
        return living_owner(folder.store.manifests.current())
    return held_by(folder.path)


def shows_job(folder: RunFolder, term: Term) -> bool:
    """Return whether this process finds the lock that a term is of."""
    if not isinstance(folder.store, BucketStore):
        return term.lock_path.exists() and term.job.encode() in term.lock_path.read_bytes()
    manifests = folder.store.manifests
    owner = manifests.stored.owner or manifests.current().owner or {}  # a standby is asked often, and reads only once
    return owner.get("job") == term.job


def begin_writing(folder: RunFolder, term: Term) -> None:
    """Make a coordinator's process the writer of a run."""
    if isinstance(folder.store, BucketStore) and isinstance(term, BucketTerm):
        folder.store.objects.persists = True
        folder.store.manifests.refresh()
        term.write_to(folder.store)


def end_writing(folder: RunFolder, lock: RunLock) -> None:
    """Write what is held back, and release the lock if this process has acquired it."""
    with suppress(LedgerError):  # the run has been taken over, or an outage has ended it
        folder.store.flush()
    lock.release()
    if isinstance(folder.store, BucketStore):
        folder.store.manifests.let_go()


async def off_loop(folder: RunFolder, function: Callable[..., R], *arguments: Any) -> R:
    """Call a function that uses the run's store: in a thread if that is remote, so that the event loop goes on."""
    if not folder.store.is_remote:
        return function(*arguments)
    return await asyncio.get_running_loop().run_in_executor(_threads, function, *arguments)
