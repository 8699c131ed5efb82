"""handover.json in a run's folder: what the next coordinator of the same job needs besides the ledger.

It is written before the coordinator acts, and a bucket is too slow for that. Such a run keeps it in Ray's head.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from actors.storage._bucket_lock import BucketTerm
from actors.storage._job_notes import read_note, remove_note, write_note
from actors.storage.lock import Term
from zoray._core.protocol.handover import Handover
from zoray._core.protocol.membership import Membership
from zoray._core.protocol.state import State

NAME = "handover.json"


@dataclass(frozen=True, slots=True)
class Stored:
    """The content of the file.

    Attributes:
        job: identifies the job (see `Term`). The file of another job says nothing of this one's replicas.
        memory: is the section `memory` that `zoray scale` has set for new replicas, as YAML.
    """

    job: str
    handover: Handover
    memory: str | None = None


_JSON = TypeAdapter(Stored)


class HandoverFile:
    """The file during one coordinator's term.

    Args:
        target: says how many replicas a new run should have.

    Attributes:
        memory: becomes `Stored.memory` with the next `update`.
    """

    def __init__(self, term: Term, target: int) -> None:
        self.memory: str | None = None
        self._term = term
        self._empty = Handover(target)
        self._stored: Stored | None = None

    def read(self) -> Handover | None:
        """Return what the last coordinator of this job has left, if anything."""
        self._stored = read_handover(self._term)
        if self._stored is None:
            return None
        self.memory = self._stored.memory
        return self._stored.handover

    def update(self, members: Membership, state: State | None, stopping: bool) -> None:
        """Write what the coordinator knows now, if that has changed."""
        handover = self._empty if self._stored is None else self._stored.handover
        handover = handover.with_members(members)
        if state is not None:
            handover = handover.with_state(state)
        if stopping:
            handover = replace(handover, stopping=True)
        stored = Stored(self._term.job, handover, self.memory)
        if stored != self._stored:
            write_handover(self._term, stored)
            self._stored = stored


def read_handover(term: Term) -> Stored | None:
    """Return what an earlier coordinator of this job has left, or None if that is missing or half written."""
    with suppress(FileNotFoundError, ValueError):
        content = read_note(term.job, NAME) if isinstance(term, BucketTerm) else _path(term).read_bytes()
        stored = _JSON.validate_json(content or b"")
        return stored if stored.job == term.job else None
    return None


def write_handover(term: Term, stored: Stored) -> None:
    """Replace the file, unless the term is over. It is not synced: without it, new replicas replay the ledger."""
    term.check()
    if isinstance(term, BucketTerm):
        write_note(term.job, NAME, _JSON.dump_json(stored))
        return
    new = _path(term).with_name(f"{NAME}.{term.epoch}.tmp")
    new.write_bytes(_JSON.dump_json(stored))
    term.check()
    new.replace(_path(term))


def remove_handover(term: Term) -> None:
    """Delete the file, and what coordinators that died have written of it."""
    if isinstance(term, BucketTerm):
        remove_note(term.job, NAME)
        return
    for path in term.lock_path.parent.glob(f"{NAME}*"):
        path.unlink(missing_ok=True)


def _path(term: Term) -> Path:
    return term.lock_path.with_name(NAME)
