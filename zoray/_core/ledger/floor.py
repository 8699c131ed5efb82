"""The floor of a compacted ledger: the step whose snapshot stands in for the commits before it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from zoray.errors import LedgerError

FOLDER = "ledger/floor"
"""Where a run keeps the snapshots of its floor. Replicas never write there, and only a higher floor prunes it."""

CONTEXT = 5
"""Commits before the floor that stay. A run goes on from their pace, their method's state, and which were null."""


@dataclass(frozen=True)
class Floor:
    """What a ledger keeps of its dropped commits. No cut goes below it.

    Attributes:
        step: Step from whose snapshot replay begins.
        head: Hash of the commit before `step`.
        previous: Hash of the commit before `first`.
        digests: Digest (hex) of each snapshot in `FOLDER`: that of `step`, and of an earlier best evaluation.
        sizes: Size of the steps from each one on at which it changed, before `step`.
    """

    step: int
    head: bytes
    previous: bytes
    digests: dict[int, str]
    sizes: dict[int, int] = field(default_factory=dict)

    @property
    def first(self) -> int:
        """Return the step of the first commit that stays."""
        return first_kept(self.step)

    def as_json(self) -> dict[str, Any]:
        """Return the floor as it is stored."""
        hashes = {"head": self.head.hex(), "previous": self.previous.hex()}
        return {"step": self.step, **hashes, "digests": self.digests, "sizes": self.sizes}

    @staticmethod
    def from_json(stored: Any, where: str) -> Floor:
        """Read what `as_json` has returned, or raise a `LedgerError`."""
        try:
            digests = {int(step): str(digest) for step, digest in stored["digests"].items()}
            sizes = {int(step): int(size) for step, size in stored["sizes"].items()}
            hashes = (bytes.fromhex(stored["head"]), bytes.fromhex(stored["previous"]))
            if max(digests) != stored["step"]:
                raise ValueError("it lacks its own digest")
            return Floor(max(digests), *hashes, digests, sizes)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise LedgerError("the floor is damaged", where=where, advice="restore the run from a copy") from error


def first_kept(step: int) -> int:
    """Return the step of the first commit that stays below a floor at `step`."""
    return max(0, step - CONTEXT)
