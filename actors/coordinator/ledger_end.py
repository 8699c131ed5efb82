"""Reads where a ledger leaves off, for a coordinator's first step and for the step after a rewind."""

from __future__ import annotations

from itertools import takewhile
from typing import NamedTuple

from actors.protocol.decide import MAX_SKIPPED_STEPS
from zoray.ledger.commits import Pace
from zoray.ledger.log import Ledger
from zoray.step.pacing.history import largest_recorded_size


class LedgerEnd(NamedTuple):
    """What the state machine needs of the ledger's last commits.

    Attributes:
        skipped: Number of last commits in a row that changed no weight, at most `MAX_SKIPPED_STEPS`.
        method_state, pace: The last commit's fields of these names.
        pace_before: Pace of the commit before the last.
        reached: Largest batch size that the last commits record, or 0 if they record none.
    """

    skipped: int
    method_state: tuple[float, ...]
    pace: Pace | None = None
    pace_before: Pace | None = None
    reached: int = 0


def read_end(ledger: Ledger) -> LedgerEnd:
    """Read how a ledger ends."""
    last = list(ledger.commits(max(0, ledger.next_step - MAX_SKIPPED_STEPS)))
    if not last:
        return LedgerEnd(0, ())
    skipped = list(takewhile(lambda commit: not commit.applied, reversed(last)))
    before = last[-2].pace if len(last) > 1 else None
    return LedgerEnd(len(skipped), last[-1].method_state, last[-1].pace, before, largest_recorded_size(last))
