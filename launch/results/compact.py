"""`zoray compact`: drops the commits of a stored run before one of its snapshots."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import typer

from launch.results.stored import add_adapter_copy, base_replica, open_run, replica_without_base
from launch.stored.code import replaying
from launch.terminal.console import plain_console, size
from zoray.errors import NumericsError, RunError, shorten
from zoray.ledger.floor import first_kept
from zoray.ledger.log import Ledger
from zoray.run import snapshot
from zoray.run.compaction import highest_floor, prepare_floor, sweep
from zoray.run.folder import RunFolder, StorageError
from zoray.run.keeping import Stock, kept_steps, lacking_steps
from zoray.run.only_copy import SnapshotError, is_whole, restore_floor
from zoray.run.retention import Shelf, snapshot_steps
from zoray.run.snapshot_owner import take_for_stored_run
from zoray.schema import RunConfig
from zoray.step.pacing.pace import pace_before, progress_at


def compact(
    run: str, before: int | None, yes: bool, output_dir: str, overrides: Sequence[str] = (), trust: bool = False
) -> None:
    """Say what will be out of reach, ask, and drop the commits. `zoray compact --help` describes the arguments.

    Raises:
        RunError: The run is in progress, lacks the snapshot or does not own it, or the user has not agreed.
        NumericsError: Replay gives other weights than the replicas had.
        LedgerError: The run is damaged, or the store fails. No step is lost.
    """
    folder = RunFolder.find(run, output_dir, to_change=True)
    if folder.store.in_progress():
        advice = f"stop it first: `zoray stop {folder.reference}`. Resumed with compact=true, it compacts as it goes"
        raise RunError(f"{folder.name} is in progress.", advice=advice)
    folder.store.require_proof()
    with replaying(run, output_dir, trust), folder.store.lock() as lock:
        _, config, ledger = open_run(run, output_dir, overrides=overrides)
        try:
            with ledger:
                take_for_stored_run(folder, config, ledger)
                outcome = _compact(folder, Shelf(folder, config), ledger, before, yes, lock.term.check)
                add_adapter_copy(folder, folder, config, ledger)
        except OSError as error:
            advice = "no step is lost; make room or fix the storage, and run this again"
            raise StorageError(f"The run cannot be compacted: {error}.", where=folder.address, advice=advice) from error
    plain_console().print(f"{folder.name} {outcome}")


def _compact(
    folder: RunFolder, shelf: Shelf, ledger: Ledger, before: int | None, yes: bool, confirm: Callable[[], None]
) -> str:
    """Compact a run whose lock this process has, and return what to say of it."""
    config = shelf.config
    for error in restore_floor(ledger, shelf, confirm, reads_all=True):
        plain_console(stderr=True).print(f"warning: {error}")
    stored = shelf.look(ledger.next_step, ledger.floor)
    step = _choose(folder, config, ledger, stored, before)
    # A kept step whose folders are deleted is given up. All others are promised, within the user's limit.
    present = {*snapshot_steps(shelf.place), *snapshot_steps(ledger.floor_folder), step}
    usable = {kept: digest for kept, digest in stored.usable.items() if kept in present}
    lacking = lacking_steps(replace(stored, usable=usable), config, step)
    usable |= dict.fromkeys(lacking, "")  # replay gives their digests
    stock = replace(stored, usable=usable, promised=stored.promised | {kept for kept in usable if kept <= step})
    spared = [kept for kept in kept_steps(stock, config, step) if kept <= step]
    given_up = [str(kept) for kept in sorted(stored.usable) if kept < step and kept not in spared]
    freed = ledger.bytes_before(first_kept(step))
    rises = step > ledger.floor_step
    if given_up:
        plain_console().print(f"snapshots that are gone or over save_total_limit are given up: {shorten(given_up)}")
    if rises:
        _announce(ledger, spared, lacking, freed)
    if (rises or given_up) and not yes:
        _ask()
    if rises:
        stock = replace(stock, usable=usable | _replay(folder, shelf, ledger, spared))
    floor = prepare_floor(ledger, shelf, stock, step, confirm)
    with folder.store.open_ledger(writable=True, quick=True) as writable:  # this also makes an earlier floor durable
        if floor != writable.floor:
            writable.drop(floor, confirm)
        sweep(writable, shelf, confirm)
    shelf.prune(shelf.look(ledger.next_step, floor), spared=range(step, ledger.next_step + 1))
    if not rises:
        return f"is already compacted up to step {step}"
    return f"is compacted up to step {step}; {size(freed)} of commits are freed"


def _choose(folder: RunFolder, config: RunConfig, ledger: Ledger, stock: Stock, before: int | None) -> int:
    """Return the step of the new floor. The last step with a finite loss can be one: replay makes its snapshot."""
    end = highest_floor(ledger, stock, ledger.next_step)
    floor = ledger.floor_step
    if not end:
        raise RunError(f"{folder.name} has no commits that lead to a finite loss.", where=folder.address)
    kept = sorted(step for step in {*stock.usable, floor} if max(1, floor) <= step <= end)
    if before is None:
        is_finished = progress_at(ledger.next_step, pace_before(ledger)) >= config.max_steps
        return end if is_finished or not kept else kept[-1]
    if before not in (*kept, end):
        what = f"{folder.name} has no snapshot of step {before}."
        if before < floor:
            what = f"{folder.name} is already compacted up to step {floor}."
        elif end < before <= ledger.next_step:
            what = f"{folder.name} has no finite loss after step {end}, which must stay within reach."
        choices = shorten([str(step) for step in sorted({*kept, end}, reverse=True)])
        raise RunError(what, where="--before", advice=f"give one of: {choices}")
    return before


def _announce(ledger: Ledger, spared: list[int], lacking: list[int], freed: int) -> None:
    say = plain_console().print
    step = spared[-1]
    first = max(1, ledger.floor_step)
    between = [str(kept) for kept in spared if first <= kept < step]
    exceptions = f", except those with a snapshot: {shorten(between)}" if between else ""
    if first < step:
        say(f"steps {first} to {step - 1} will be out of reach{exceptions}")
    say(f"the run will verify, export and resume from the snapshot of step {step}, and no longer from the base model")
    say(f"this frees {size(freed)} of commits ({freed:,} bytes)")
    say("each snapshot is then the only copy of its step: `zoray copy` makes a backup")
    for kept in lacking:
        why = "" if kept == step else ", a best evaluation,"
        say(f"step {kept}{why} has no snapshot yet: replay makes it first")


def _ask() -> None:
    try:
        typer.confirm("Drop them for good?", abort=True)
    except typer.Abort:
        raise RunError("Nothing is dropped.", advice="answer y, or add --yes") from None


def _replay(folder: RunFolder, shelf: Shelf, ledger: Ledger, spared: list[int]) -> dict[int, str]:
    """Replay the commits that will be dropped, as `zoray verify` does, and return the digests of the spared steps.

    A snapshot of these steps that is missing or damaged is written on the way.
    """
    agreed = folder.agreed_digests(ledger)
    recorded = {step: digest for step, (digest, _) in agreed.items() if step <= spared[-1]}
    # Without the base model, only a recorded digest proves the adapter's first weights.
    replica = replica_without_base(folder, shelf.config, ledger) if recorded else None
    replica = replica or base_replica(folder, shelf.config, ledger)
    try:
        snapshot.replay(replica, ledger, step=ledger.floor_step)
    except SnapshotError:  # the next snapshot is then all that the run can go on from
        first = min(step for step in spared if step > ledger.floor_step)
        if first not in agreed or not snapshot.load_newest(shelf.place, replica, {first: agreed[first]}):
            raise
    plain_console().print(f"replaying steps {replica.step} to {spared[-1]}, to check the snapshots")
    digests = {}
    for step in sorted(step for step in {*recorded, *spared} if step > replica.step):
        for commits in ledger.chunks(replica.step, step):
            replica.apply(commits)
        digest = f"{replica.digest():016x}"
        if digest != recorded.get(step, digest):
            what = f"Replay gives the digest {digest} at step {step}, and the replicas had {recorded[step]}."
            advice = f"nothing is dropped; `zoray verify {folder.reference}` says where they part"
            raise NumericsError(what, where=folder.address, advice=advice)
        if step in spared:
            digests[step] = digest
            if not is_whole(shelf.place, step, digest):
                snapshot.write(shelf.place, replica)
    return digests
