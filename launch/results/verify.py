"""`zoray verify`: replays a run's ledger, and compares the weights with those that its replicas had."""

from __future__ import annotations

from collections.abc import Sequence

from launch.results.base_weights import check_base_weights
from launch.results.stored import base_replica, open_run, replica_without_base
from launch.stored.code import replaying
from launch.terminal.console import plain_console
from zoray.errors import LedgerError, NumericsError
from zoray.ledger.commits import Commit
from zoray.run import identity
from zoray.run.folder import RunFolder
from zoray.run.only_copy import check_floor
from zoray.run.retention import Shelf
from zoray.run.snapshot import replay
from zoray.step.pacing.history import PaceCheck
from zoray.step.pacing.pace import Pacing, pace_before


def verify(
    run: str, output_dir: str, overrides: Sequence[str] = (), trust: bool = False, check_base: bool = False
) -> None:
    """Check all hashes, then replay from the base model, or from the floor, to every recorded digest.

    If the batch has changed, each step's size, examples and progress must also follow from the step before.

    Args:
        trust: Whether to load an optimizer or a task's class that the run has stored as a pickle.
        check_base: Whether to replay an adapter on its base model, which is downloaded if need be.

    Raises:
        LedgerError: The ledger is damaged, belongs to another model, has a wrong pace, or has lost its last commits.
        NumericsError: Replay gives other weights than the replicas had.
    """
    with replaying(run, output_dir, trust):
        console = plain_console()
        # Read the digests before the ledger: a run in progress keeps recording digests of later commits.
        recorded = {int(row["step"]): str(row["digest"]) for row in RunFolder.find(run, output_dir).rows("digests")}
        folder, config, ledger = open_run(run, output_dir, quick=False, overrides=overrides)
        end = ledger.next_step
        console.print(f"all hashes of {end - ledger.first_step} commits are right; replaying them")
        replica = None if check_base else replica_without_base(folder, config, ledger)
        replica = replica or base_replica(folder, config, ledger)
        identity.check_base(ledger.header, replica, str(ledger.path))
        is_base_checked = replica.has_base or check_base_weights(folder, config, ledger, overrides)
        may_be_lengthened = "max_steps" not in ledger.header["mathematics"]
        paces = PaceCheck(Pacing.of(config), len(config.sites or ()) or 1, may_be_lengthened)
        if ledger.floor:
            console.print(f"the run is compacted: replay begins at its snapshot of step {ledger.floor_step}")
            shelf = Shelf(folder, config)
            check_floor(ledger, shelf)
            replay(replica, ledger, shelf.place, folder.agreed_digests(ledger), ledger.floor_step)
            paces.last = pace_before(ledger, replica.step)
        wrong_steps = []
        for step in [*sorted(step for step in recorded if ledger.floor_step <= step < end), end]:
            for commits in ledger.chunks(replica.step, step):
                _check_paces(paces, commits, str(ledger.path))
                replica.apply(commits)
            digest = f"{replica.digest():016x}"
            if step not in recorded:
                console.print(f"step {step}: digest {digest}")
            elif recorded[step] == digest:
                console.print(f"step {step}: digest {digest} as on the replicas")
            else:
                console.print(f"step {step}: digest {digest} but {recorded[step]} on the replicas")
                wrong_steps.append(str(step))
    if wrong_steps:
        advice = "a replica had other weights than the ledger gives, or the record was changed"
        raise NumericsError(
            f"Replay gives other weights than the replicas had at step {', '.join(wrong_steps)}.",
            where=folder.address,
            advice=advice if replica.has_base else f"try --check-base; if that fails too, {advice}",
        )
    last_recorded = max(recorded, default=0)
    if last_recorded > end:
        raise LedgerError(
            f"A digest was recorded at step {last_recorded}, but the ledger ends at step {end}: commits are lost.",
            where=str(ledger.path),
            advice=f"restore the file from a copy, or compute them again with `zoray resume {folder.reference}`",
        )
    if paces.last is not None:
        console.print("each step's progress fits its size, and no change of size has skipped or repeated examples")
    outcome = "verified" if recorded else "the ledger is whole; no digest was recorded to compare the weights with"
    if ledger.floor:
        outcome = f"verified from the snapshot of step {ledger.floor_step} on; earlier steps cannot be replayed"
    console.print(outcome if is_base_checked else f"{outcome}; the base model's weights were not read (--check-base)")


def _check_paces(paces: PaceCheck, commits: Sequence[Commit], where: str) -> None:
    for commit in commits:
        if defect := paces.defect(commit):
            advice = "restore the ledger and config.yaml from a copy; if neither was changed, report this"
            raise LedgerError(f"Step {commit.step} {defect}.", where=where, advice=advice)
