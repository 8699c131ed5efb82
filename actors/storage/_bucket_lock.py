"""The lock of a run in a bucket: a claim in the manifest, which each new version renews.

It keeps a second job from disturbing a healthy one. The ledger's safety depends on neither it nor any clock.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from actors.storage._job_notes import read_note, write_note
from actors.storage._owner import is_local, this_process
from actors.storage.lock import STALE_AFTER, RunLock, Term, _refusal
from zoray.errors import LedgerError

if TYPE_CHECKING:
    from zoray._core.store.bucket import BucketStore
    from zoray._core.store.manifest import Manifest

_HEARTBEAT = 10.0
"""Seconds after which a coordinator writes a manifest even if nothing has happened."""

_SUPERVISOR_HEARTBEAT = 14.0
"""The supervisor does so only if no coordinator has."""

_ended: set[bytes] = set()
"""The claims whose end this process has seen."""


@dataclass(frozen=True, slots=True)
class BucketTerm(Term):
    """A term that has no file, and is checked without a request to the bucket."""

    def holds(self) -> bool:
        return self.claim not in _ended and read_note(self.job, f"ended/{self.epoch}") is None

    def write_to(self, store: BucketStore, heartbeat: float = _HEARTBEAT) -> None:
        """Make this process's changes of the manifest depend on the term, and keep the lock fresh."""
        store.manifests.hold(json.loads(self.claim), heartbeat, on_loss=lambda: _ended.add(self.claim))


class BucketLock(RunLock):
    """A `RunLock` of a bucket. Acquiring it also tests the store's conditional writes."""

    def __init__(self, store: BucketStore) -> None:
        super().__init__(Path())
        self._store = store
        self._manifests = store.manifests
        self._is_acquired = False

    def acquire(self, break_lock: bool = False) -> RunLock:
        claim = {
            **this_process(self._store.address.rpartition("/")[2]),
            "started": psutil.Process().create_time(),
            "kubernetes_job": os.environ.get("ZORAY_JOB_UID"),
            "job": secrets.token_hex(6),
            "epoch": 1,
        }

        def claimed(manifest: Manifest) -> Manifest:
            owner = living_owner(manifest)
            if owner and not break_lock:
                age = None if is_local(owner) else max(0.0, time.time() - manifest.written)
                raise _refusal(self._store.address, self._store.address, owner, age)
            return replace(manifest, owner=claim, status=None, requests=())

        self._store.objects.check_conditions()
        self._manifests.refresh()
        self._manifests.update(claimed)
        self._begin(claim, supervised=False)
        self._is_acquired = True
        self.lost = False
        return self

    def renew(self) -> bool:
        if self._is_acquired:
            with suppress(LedgerError):
                self._manifests.update(lambda manifest: manifest)
            self.lost = not self.term.holds()
        return self._is_acquired and not self.lost

    def next_term(self) -> Term:
        claim = json.loads(self.term.claim) | {"epoch": self.term.epoch + 1}
        write_note(self.term.job, f"ended/{self.term.epoch}", b"ended")
        self._manifests.update(lambda manifest: replace(manifest, owner=claim))
        _ended.add(self.term.claim)
        self._begin(claim, supervised=True)
        return self.term

    def release(self) -> None:
        if not self._is_acquired:
            return
        self._is_acquired = False
        _ended.add(self.term.claim)
        if self._manifests.stored.owner == json.loads(self.term.claim):  # or the run was taken, or deleted
            with suppress(LedgerError):  # the claim then grows stale
                self._manifests.update(lambda manifest: replace(manifest, owner=None, status=None))
        self._manifests.let_go()

    def __enter__(self) -> RunLock:
        return self if self._is_acquired else self.acquire()

    def _begin(self, claim: dict[str, Any], supervised: bool) -> None:
        term = BucketTerm(Path(os.devnull), json.dumps(claim).encode(), claim["job"], claim["epoch"], supervised)
        term.write_to(self._store, _SUPERVISOR_HEARTBEAT)
        self.term = term


def living_owner(manifest: Manifest) -> dict[str, Any] | None:
    """Return the claim of a manifest, unless its process has ended or is silent."""
    owner = manifest.owner
    if owner is None:
        return None
    if is_local(owner):
        return owner if _is_running(owner) else None
    # A Job has one pod at a time, so this one replaces the owner's.
    is_predecessor = owner["kubernetes_job"] is not None and owner["kubernetes_job"] == os.environ.get("ZORAY_JOB_UID")
    return None if is_predecessor or time.time() - manifest.written >= STALE_AFTER else owner


def _is_running(owner: dict[str, Any]) -> bool:
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(owner["pid"])
        is_same = abs(process.create_time() - owner["started"]) < 2.0  # it moves when the clock is set
        return bool(is_same and process.status() != psutil.STATUS_ZOMBIE)
    return False
