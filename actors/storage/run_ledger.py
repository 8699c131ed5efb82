"""Creates or checks the ledger of a run when a coordinator begins, and reads where it ends."""

from __future__ import annotations

from itertools import takewhile
from typing import NamedTuple

from zoray._core.identity import check_header
from zoray._core.ledger.log import Ledger
from zoray._core.protocol.decide import MAX_SKIPPED_STEPS
from zoray._core.runs import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.transport.records import HandshakeReply


class LedgerEnd(NamedTuple):
    """What the state machine needs of the last commits.

    Attributes:
        skipped: Number of null commits in a row, up to the number that ends a run.
        method_state: The method's state in the last commit.
    """

    skipped: int
    method_state: tuple[float, ...]


def read_end(ledger: Ledger) -> LedgerEnd:
    """Read how a ledger ends."""
    last = list(ledger.commits(max(0, ledger.next_step - MAX_SKIPPED_STEPS)))
    skipped = list(takewhile(lambda commit: not commit.applied, reversed(last)))
    return LedgerEnd(len(skipped), last[-1].method_state if last else ())


def create_ledger(folder: RunFolder, first: HandshakeReply, trainable_file: bytes) -> Ledger:
    """Create the ledger of a new run, with the header that its first replica has made."""
    folder.write_trainable_file(trainable_file)
    return folder.store.create_ledger(first.header)


def continue_ledger(
    ledger: Ledger, folder: RunFolder, config: RunConfig, first: HandshakeReply, takeover: bool
) -> None:
    """Make the ledger of a run ready for its next step.

    Raises:
        ZorayError: The first replica has another model, data or configuration than the ledger.
    """
    check_header(ledger.header, first.identity, config, folder.store.locate("config.yaml"))
    # A user who resumes has fixed the task's function, so the steps that it gave no value for are made again.
    if config.task.functions and not takeover:
        ledger.cut(ledger.next_step - read_end(ledger).skipped)
