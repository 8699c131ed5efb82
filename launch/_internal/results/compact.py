"""`zoray compact`: drops the commits of a stored run before one of its snapshots."""

from __future__ import annotations

from collections.abc import Sequence

import typer

from launch._internal.results.stored import open_run, restore
from launch._internal.stored.code import replaying
from launch._internal.terminal.console import plain_console, size
from zoray._core.ledger.floor import first_kept
from zoray._core.ledger.log import Ledger
from zoray._core.pacing.pace import pace_before, progress_at
from zoray._core.run import snapshot
from zoray._core.run.compaction import needed_snapshots, prepare_floor, sweep
from zoray._core.run.folder import RunFolder, StorageError
from zoray._core.run.retention import Shelf, Stock
from zoray._core.schema import RunConfig
from zoray.errors import NumericsError, RunError, shorten


def compact(
    run: str, before: int | None, yes: bool, output_dir: str, overrides: Sequence[str] = (), trust: bool = False
) -> None:
    """Say what will be out of reach, ask, and drop the commits. `zoray compact --help` describes the arguments.

    Raises:
        RunError: The run is in progress, has no such snapshot, or the user has not agreed.
        LedgerError: The snapshot is damaged, or the store fails. No step is lost.
    """
    folder = RunFolder.find(run, output_dir)
    if folder.store.in_progress():
        advice = f"stop it first: `zoray stop {folder.reference}`. Resumed with compact=true, it compacts as it goes"
        raise RunError(f"{folder.name} is in progress.", advice=advice)
    with replaying(run, output_dir, trust), folder.store.lock() as lock:
        _, config, ledger = open_run(run, output_dir, overrides=overrides)
        shelf = Shelf(folder, config)
        try:
            with ledger:
                stock = shelf.look(ledger.next_step)
                step = _choose(folder, config, ledger, stock, before)
                if step == ledger.floor_step:
                    with folder.store.open_ledger(writable=True, quick=True) as writable:  # makes the floor durable
                        sweep(writable)
                    plain_console().print(f"{folder.name} is already compacted up to step {step}")
                    return
                needed = needed_snapshots(ledger, stock, step)
                freed = ledger.bytes_before(first_kept(step))
                _announce(ledger, stock, needed, freed)
                if not yes:
                    _ask()
                digests = {kept: digest or _make(folder, config, ledger, kept) for kept, digest in needed.items()}
                floor = prepare_floor(ledger, digests, shelf.place, lock.term.check)
            with folder.store.open_ledger(writable=True, quick=True) as writable:
                writable.drop(floor, lock.term.check)
                sweep(writable)
        except OSError as error:
            advice = "no step is lost; make room or fix the storage, and run this again"
            raise StorageError(f"The run cannot be compacted: {error}.", where=folder.address, advice=advice) from error
    plain_console().print(f"{folder.name} is compacted up to step {step}; {size(freed)} of commits are freed")


def _choose(folder: RunFolder, config: RunConfig, ledger: Ledger, stock: Stock, before: int | None) -> int:
    """Return the step of the new floor. The last step can always be one: replay makes its snapshot."""
    end = ledger.next_step
    floor = ledger.floor_step
    if not end:
        raise RunError(f"{folder.name} has no commits.", where=folder.address)
    kept = sorted(step for step in {*stock.usable, floor} if step >= max(1, floor))
    if before is None:
        is_finished = progress_at(end, pace_before(ledger)) >= config.max_steps
        return end if is_finished or not kept else kept[-1]
    if before not in (*kept, end):
        what = f"{folder.name} has no snapshot of step {before}."
        if before < floor:
            what = f"{folder.name} is already compacted up to step {floor}."
        choices = shorten([str(step) for step in sorted({*kept, end}, reverse=True)])
        raise RunError(what, where="--before", advice=f"give one of: {choices}")
    return before


def _announce(ledger: Ledger, stock: Stock, needed: dict[int, str | None], freed: int) -> None:
    say = plain_console().print
    step = max(needed)
    first = max(1, ledger.floor_step)
    spared = [str(kept) for kept in sorted({*stock.usable, *needed}) if first <= kept < step]
    exceptions = f", except those with a snapshot: {shorten(spared)}" if spared else ""
    if first < step:
        say(f"steps {first} to {step - 1} will be out of reach{exceptions}")
    say(f"the run will verify, export and resume from the snapshot of step {step}, and no longer from the base model")
    say(f"this frees {size(freed)} of commits ({freed:,} bytes)")
    for kept, digest in needed.items():
        if digest is None:
            why = "" if kept == step else ", the best evaluation,"
            say(f"step {kept}{why} has no snapshot yet: replay makes it first")


def _ask() -> None:
    try:
        typer.confirm("Drop them for good?", abort=True)
    except typer.Abort:
        raise RunError("Nothing is dropped.", advice="answer y, or add --yes") from None


def _make(folder: RunFolder, config: RunConfig, ledger: Ledger, step: int) -> str:
    """Replay the run to a step, write its snapshot to the floor's folder, and return its digest."""
    replica = restore(folder, config, ledger, step)
    digest = f"{replica.digest():016x}"
    agreed, _ = folder.agreed_digests(ledger).get(step, (digest, b""))
    if digest != agreed:
        what = f"Replay gives the digest {digest} at step {step}, and the replicas had {agreed}."
        advice = f"nothing is dropped; `zoray verify {folder.reference}` says where they part"
        raise NumericsError(what, where=folder.address, advice=advice)
    snapshot.write(ledger.floor_folder, replica)
    return digest
