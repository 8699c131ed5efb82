"""The floor of a compacted ledger: the step whose snapshot stands in for the commits before it."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from zoray.errors import LedgerError

FOLDER = "ledger/floor"
"""Where a run keeps the snapshots of its floor. Replicas never write there, and only a new floor prunes it."""

SPARE = "headers.bin"
"""File in `FOLDER` with a second copy of what a compacted ledger begins with: its floor, and its header."""

CONTEXT = 5
"""Commits before the floor that stay. A run goes on from their pace, their method's state, and which were null."""

Home = Literal["floor", "snapshots", "both"]
"""Where a kept snapshot is, with its digest in its name: in `FOLDER`, or among the snapshots in a `snapshot_dir`.

`both` is `FOLDER`, and the snapshot as a replica wrote it stays too.
"""


@dataclass(frozen=True)
class Kept:
    """What a floor records of a snapshot, besides its digest.

    Attributes:
        weights: Digest (hex) of its weights without the moments. Empty if it was damaged before it was recorded.
        is_promised: Whether only `save_total_limit` may remove it.
        best: Its eval loss in each series of evaluations of which it is the best step.
    """

    weights: str
    home: Home
    is_promised: bool
    best: dict[str, float]


@dataclass(frozen=True)
class Floor:
    """What a ledger keeps of its dropped commits. No cut goes below it.

    Attributes:
        step: Step from whose snapshot replay begins.
        head: Hash of the commit before `step`.
        previous: Hash of the commit before `first`.
        digests: Digest (hex) of each snapshot that is kept, up to that of `step`.
        sizes: Size of the steps from each one on at which it changed, before `step`.
        kept: Where and why each of these snapshots is kept. It may be empty.
    """

    step: int
    head: bytes
    previous: bytes
    digests: dict[int, str]
    sizes: dict[int, int] = field(default_factory=dict)
    kept: dict[int, Kept] = field(default_factory=dict)

    @property
    def first(self) -> int:
        """Return the step of the first commit that stays."""
        return first_kept(self.step)

    def holds(self, step: int) -> bool:
        """Return whether the snapshot of a step belongs in `FOLDER`."""
        return self.kept[step].home != "snapshots" if step in self.kept else step in self.digests

    def weights(self, step: int) -> str:
        """Return the digest (hex) of a step's weights without the moments, or empty if none is recorded."""
        return self.kept[step].weights if step in self.kept else ""

    def as_json(self) -> dict[str, Any]:
        """Return the floor as it is stored."""
        hashes = {"head": self.head.hex(), "previous": self.previous.hex()}
        kept = {step: asdict(entry) for step, entry in self.kept.items()}
        return {"step": self.step, **hashes, "digests": self.digests, "sizes": self.sizes, "kept": kept}

    @staticmethod
    def from_json(stored: Any, where: str) -> Floor:
        """Read what `as_json` has returned, or raise a `LedgerError`."""
        try:
            digests = {int(step): str(digest) for step, digest in stored["digests"].items()}
            sizes = {int(step): int(size) for step, size in stored["sizes"].items()}
            kept = {int(step): Kept(**entry) for step, entry in stored.get("kept", {}).items()}
            hashes = (bytes.fromhex(stored["head"]), bytes.fromhex(stored["previous"]))
            if max(digests) != stored["step"]:
                raise ValueError("it lacks its own digest")
            return Floor(max(digests), *hashes, digests, sizes, kept)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise LedgerError("the floor is damaged", where=where, advice="restore the run from a copy") from error


def first_kept(step: int) -> int:
    """Return the step of the first commit that stays below a floor at `step`."""
    return max(0, step - CONTEXT)
