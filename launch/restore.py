"""`zoray verify`, and the one place from which the commands on stored runs are imported."""

from __future__ import annotations

from collections.abc import Sequence

from launch.answers import show_answers
from launch.evaluate import evaluate
from launch.export import export
from launch.stored import base_replica, open_run, open_task, place_of, restore
from launch.view import plain_console
from zoray.errors import LedgerError, NumericsError
from zoray.identity import check_base
from zoray.runs import RunFolder

__all__ = [
    "base_replica",
    "evaluate",
    "export",
    "open_run",
    "open_task",
    "place_of",
    "restore",
    "show_answers",
    "verify",
]


def verify(run: str, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Check all hashes, then replay from the base model, without snapshots, to every recorded digest.

    Raises:
        LedgerError: the ledger is damaged, belongs to another model, or has lost its last commits.
        NumericsError: replay gives other weights than the replicas had.
        RunError: there is no such run.
    """
    console = plain_console()
    # Before the ledger is read: a run in progress records digests of commits that follow.
    recorded = {int(row["step"]): str(row["digest"]) for row in RunFolder.find(run, output_dir).rows("digests")}
    folder, config, ledger = open_run(run, output_dir, quick=False, overrides=overrides)
    end = ledger.next_step
    console.print(f"all hashes of {end} commits are right; replaying them")
    replica = base_replica(folder, config, ledger)
    check_base(ledger.header, replica, str(ledger.path))
    wrong = []
    for step in sorted({*(step for step in recorded if step <= end), end}):
        for commits in ledger.chunks(replica.step, step):
            replica.apply(commits)
        digest = f"{replica.digest():016x}"
        same = recorded.get(step, digest) == digest
        had = ("as on the replicas" if same else f"but {recorded[step]} on the replicas") if step in recorded else ""
        console.print(f"step {step}: digest {digest} {had}".rstrip())
        if not same:
            wrong.append(str(step))
    if wrong:
        raise NumericsError(
            f"Replay gives other weights than the replicas had at step {', '.join(wrong)}.",
            where=str(folder.path),
            advice="a replica had other weights than the ledger gives, or the record was changed",
        )
    if (last := max(recorded, default=0)) > end:
        raise LedgerError(
            f"A digest was recorded at step {last}, but the ledger ends at step {end}: commits are lost.",
            where=str(ledger.path),
            advice=f"restore the file from a copy, or compute them again with `zoray resume {folder.reference}`",
        )
    console.print("verified" if recorded else "the ledger is whole; no digest was recorded to compare the weights with")
