"""What the next coordinator of the same job needs besides the ledger.

It is written before the coordinator acts, as a note of its `Term`: handover.json in a folder, and in Ray's head for a
run in a bucket. It is not durable: without it, new replicas replay the ledger.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace

from pydantic import TypeAdapter

from actors.membership.roster import Membership
from actors.protocol.handover import Handover
from actors.protocol.state import State
from zoray.ledger.store.lock import Term

NAME = "handover.json"


@dataclass(frozen=True, slots=True)
class Stored:
    """The content of the note.

    Attributes:
        job: `Term.job`. The note of another job says nothing of this one's replicas.
        memory: The section `memory` that `zoray scale` has set for new replicas, as YAML.
        grow: Whether `zoray scale` has turned growth on or off, or None if it has done neither.
    """

    job: str
    handover: Handover
    memory: str | None = None
    grow: bool | None = None


_JSON = TypeAdapter(Stored)


class HandoverFile:
    """The note during one coordinator's term.

    Args:
        target: Number of replicas of a new run.

    Attributes:
        memory, grow: Those of `Stored` in the next `update`.
    """

    def __init__(self, term: Term, target: int) -> None:
        self.memory: str | None = None
        self.grow: bool | None = None
        self._term = term
        self._empty = Handover(target)
        self._stored: Stored | None = None

    def read(self) -> Handover | None:
        """Return what the last coordinator of this job has left, if anything."""
        self._stored = read_handover(self._term)
        if self._stored is None:
            return None
        self.memory = self._stored.memory
        self.grow = self._stored.grow
        return self._stored.handover

    def update(self, members: Membership, state: State | None, stopping: bool) -> None:
        """Write what the coordinator knows now, if that has changed. Raise a `LedgerError` if the term is over."""
        handover = self._empty if self._stored is None else self._stored.handover
        handover = handover.with_members(members)
        if state is not None:
            handover = handover.with_state(state)
        if stopping:
            handover = replace(handover, stopping=True)
        stored = Stored(self._term.job, handover, self.memory, self.grow)
        if stored != self._stored:
            self._term.write_note(NAME, _JSON.dump_json(stored))
            self._stored = stored


def read_handover(term: Term) -> Stored | None:
    """Return what an earlier coordinator of this job has left, or None if that is missing or half written."""
    with suppress(ValueError):
        stored = _JSON.validate_json(term.read_note(NAME) or b"")
        return stored if stored.job == term.job else None
    return None


def remove_handover(term: Term) -> None:
    """Delete the note."""
    term.remove_note(NAME)
