"""Compaction: snapshots take the place of the commits before a step. A kill at any point leaves a whole run.

1. `prepare_floor` makes each snapshot that `keeping` names durable, reads it back and checks its digest.
2. `Ledger.drop` records the floor, with these digests, in one atomic write.
3. `sweep` deletes what only an earlier floor has needed. The next compaction finishes it after a kill.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from zoray.ledger.floor import Floor, Home, Kept, first_kept
from zoray.ledger.log import Ledger
from zoray.run.keeping import Reason, Stock, kept_steps
from zoray.run.only_copy import SnapshotError, secure, write_spares
from zoray.run.own_files import remove_snapshot
from zoray.run.retention import Shelf, snapshot_names
from zoray.step.pacing.history import recorded_sizes
from zoray.system import files as stores
from zoray.system.deleting import Proof


def highest_floor(ledger: Ledger, stock: Stock, end: int) -> int:
    """Return the last step up to `end` with a finite loss. A run that has diverged must be able to export it.

    No training loss follows the ledger's last step. It counts if the loss before it and its evaluation are finite.
    """
    for step in reversed(range(ledger.floor_step, min(end + 1, ledger.next_step))):
        if next(ledger.commits(step, step + 1)).applied:
            is_finite = all(math.isfinite(losses.get(end, 0.0)) for losses in stock.losses.values())
            return end if step + 1 == end == ledger.next_step and is_finite else step
    return ledger.floor_step


def prepare_floor(ledger: Ledger, shelf: Shelf, stock: Stock, step: int, confirm: Callable[[], None]) -> Floor:
    """Secure the snapshots that are kept up to a step, and return the floor there. Nothing is dropped yet.

    Args:
        stock: What is stored, with no `lacking_steps`. The floor is void if the ledger was cut since.
        confirm: Function that raises unless this process still has the run.

    Raises:
        SnapshotError: A snapshot that must stay is damaged, and replay can still make it again.
        OSError: A store fails.
    """
    head = ledger.hash_before(step)
    recorded = ledger.floor.kept if ledger.floor else {}
    entries = {}
    for kept, reason in kept_steps(stock, shelf.config, step).items():
        if kept > step:
            break
        home = _home(shelf, reason, kept == step)
        entry = recorded.get(kept)
        try:
            if entry and entry.home == home:
                weights = entry.weights
            else:
                folder = shelf.place if home == "snapshots" else ledger.floor_folder
                weights = secure(folder, shelf.place, kept, stock.usable[kept], confirm)
        except SnapshotError:
            if not (entry or reason.is_promised or reason.best or kept == step):
                continue
            if kept > ledger.floor_step:
                raise
            # Waiting would not bring it back. Whatever is left of it stays where it is.
            weights = entry.weights if entry else ""
            home = entry.home if entry else "both"
        entries[kept] = Kept(weights, home, reason.is_promised, reason.best)
    digests = {kept: stock.usable[kept] for kept in entries}
    return Floor(step, head, ledger.hash_before(first_kept(step)), digests, recorded_sizes(ledger, step), entries)


def sweep(ledger: Ledger, shelf: Shelf, confirm: Callable[[], None]) -> None:
    """Delete the dropped commits, and the copies that earlier floors have made. A later one may be prepared."""
    floor = ledger.floor
    if floor is None:
        return
    ledger.sweep()
    in_floor = snapshot_names(ledger.floor_folder)
    on_shelf = snapshot_names(shelf.place)
    confirm()  # after the listings, which then have nothing of a successor
    for name, (step, digest) in in_floor.items():
        if step <= floor.step and not (floor.holds(step) and digest in ("", floor.digests[step])):
            remove_snapshot(f"{ledger.floor_folder}/{name}", Proof.of_job(ledger.floor_folder))
    for name, (step, digest) in on_shelf.items():
        if digest and step <= floor.step and (floor.holds(step) or digest != floor.digests.get(step)):
            remove_snapshot(f"{shelf.place}/{name}", Proof.of_job(shelf.place))
    write_spares(ledger, shelf)  # last, when a full disk has room again


def _home(shelf: Shelf, reason: Reason, is_floor: bool) -> Home:
    """Return where a snapshot is kept. Those of `save_steps` may be many, and must not take their room twice."""
    if is_floor or reason.best:
        return "both"
    if shelf.config.snapshot_dir is not None:
        return "snapshots"
    return "floor" if reason.is_promised and stores.is_uri(shelf.place) else "both"
