"""The lock of a run in a bucket: a claim in the manifest, which each new version renews.

It keeps a second job from disturbing a healthy one. The ledger's safety depends on neither it nor any clock.
"""

from __future__ import annotations

import json
import os
import secrets
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Self

import psutil

from zoray.errors import LedgerError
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
from zoray.ledger.store.manifest import Manifest, Manifests
from zoray.ledger.store.objects import Objects

_HEARTBEAT = 10.0
"""Seconds after which a coordinator writes a manifest even if nothing has happened."""

_SUPERVISOR_HEARTBEAT = 14.0
"""Seconds after which the holder of the lock does so, if no coordinator has."""

_ended: set[bytes] = {b""}
"""The claims whose end this process has seen, and the empty one of a lock that is not acquired."""


@dataclass(frozen=True, slots=True)
class BucketTerm(Term):
    """A term that is checked without a request to the bucket, which would be too slow. `notes` stand in for that."""

    claim: bytes
    job: str
    epoch: int
    supervised: bool
    notes: JobNotes

    def holds(self) -> bool:
        return self.claim not in _ended and self.read_note(f"ended/{self.epoch}") is None


def hold(manifests: Manifests, term: Term, heartbeat: float = _HEARTBEAT) -> None:
    """Make this process's changes of the manifest depend on a term, and keep the lock fresh."""
    manifests.hold(json.loads(term.claim), heartbeat, on_loss=lambda: _ended.add(term.claim))


class BucketLock(Lock):
    """The lock of the run in a bucket. Acquiring it also tests the store's conditional writes."""

    term: BucketTerm

    def __init__(self, objects: Objects, manifests: Manifests, lapse: float | None = None) -> None:
        self._lapse = lapse
        self.term = BucketTerm(b"", "", 0, False, JobNotes())
        self._objects = objects
        self._manifests = manifests

    def acquire(self, break_lock: bool = False) -> Self:
        address = self._objects.address
        claim = {
            **this_process(address.rpartition("/")[2], self.guest),
            "started": psutil.Process().create_time(),
            "kubernetes_job": os.environ.get("ZORAY_JOB_UID"),
            "job": secrets.token_hex(6),
            "epoch": 1,
        }

        def claimed(manifest: Manifest) -> Manifest:
            owner = living_owner(address, manifest, self._lapse)
            if owner and not break_lock:
                age = None if is_local(owner) else age_of_renewal(address, manifest.written)
                raise refusal(address, address, owner, age)
            return replace(manifest, owner=claim, status=None, requests=())

        self._objects.check_conditions()
        self._manifests.refresh()
        self._manifests.update(claimed)
        self._begin(claim, supervised=False)
        self._is_acquired = True
        return self

    def supervise(self, notes: JobNotes) -> Term:
        self.term = replace(self.term, supervised=True, notes=notes)
        return self.term

    def next_term(self) -> Term:
        claim = json.loads(self.term.claim) | {"epoch": self.term.epoch + 1}
        self.term.notes.put(f"{self.term.job}/ended/{self.term.epoch}", b"ended")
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

    def _begin(self, claim: Owner, supervised: bool) -> None:
        self.term = BucketTerm(json.dumps(claim).encode(), claim["job"], claim["epoch"], supervised, self.term.notes)
        hold(self._manifests, self.term, _SUPERVISOR_HEARTBEAT)


def living_owner(address: str, manifest: Manifest, lapse: float | None = None) -> Owner | None:
    """Return a run's claim, unless its process has ended or is silent: for `lapse` seconds, if given."""
    owner = manifest.owner
    if owner is None:
        return None
    if is_local(owner):
        return owner if _is_running(owner) else None
    # A Job has one pod at a time, so this one replaces the owner's.
    is_predecessor = owner["kubernetes_job"] is not None and owner["kubernetes_job"] == os.environ.get("ZORAY_JOB_UID")
    has_lapsed = age_of_renewal(address, manifest.written) >= (lapse or STALE_AFTER)
    return None if is_predecessor or has_lapsed else owner


def _is_running(owner: Owner) -> bool:
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(owner["pid"])
        is_same = abs(process.create_time() - owner["started"]) < 2.0  # it moves when the clock is set
        return bool(is_same and process.status() != psutil.STATUS_ZOMBIE)
    return False
