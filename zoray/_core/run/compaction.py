"""Compaction: a snapshot takes the place of the commits before it. A kill at any point leaves a whole run.

1. `prepare_floor` puts the snapshot into the run's own store, makes it durable, reads it back and checks its digest.
2. `Ledger.drop` records the floor, in one atomic write.
3. `sweep` deletes what only a lower floor has needed. The next compaction finishes it after a kill.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from zoray._core.ledger.floor import CONTEXT, Floor, first_kept
from zoray._core.ledger.log import Ledger
from zoray._core.pacing.history import recorded_sizes
from zoray._core.run.retention import MANIFEST, MOMENTS, Stock, part_name, snapshot_steps
from zoray._core.system import files as stores
from zoray.errors import LedgerError, RunError


def needed_snapshots(ledger: Ledger, stock: Stock, step: int) -> dict[int, str | None]:
    """Return the digests of the snapshots that a floor at `step` keeps: its own, and that of an earlier best step.

    The digest is None if there is no snapshot yet, and replay can still make one.
    """
    known = stock.usable | (ledger.floor.digests if ledger.floor else {})
    best = stock.best
    is_within_reach = best is not None and (best in known or best >= ledger.floor_step)
    steps = [best, step] if best is not None and best < step and is_within_reach else [step]
    return {needed: known.get(needed) for needed in steps}


def prepare_floor(ledger: Ledger, digests: Mapping[int, str], snapshots: str, confirm: Callable[[], None]) -> Floor:
    """Secure some snapshots, and return the floor at the latest of them. Nothing is dropped yet.

    Args:
        digests: Digest (hex) that each snapshot must have, by step. The floor is void if the ledger was cut since.
        snapshots: Path or URI of the run's snapshots.
        confirm: Function that raises unless this process still has the run.

    Raises:
        LedgerError: A snapshot is damaged, or cannot be stored.
        RunError: The run could not go on from there.
    """
    step = max(digests)
    head = ledger.hash_before(step)
    if [commit.applied for commit in ledger.commits(first_kept(step), step)] == [False] * CONTEXT:
        what = f"The {CONTEXT} steps before step {step} have no finite loss, and a resume must compute them again."
        raise RunError(what, where=str(ledger.path), advice="name an earlier snapshot with --before")
    for kept, digest in digests.items():
        _secure(f"{snapshots}/step-{kept}", f"{ledger.floor_folder}/step-{kept}", digest, confirm)
    return Floor(step, head, ledger.hash_before(first_kept(step)), dict(digests), recorded_sizes(ledger, step))


def sweep(ledger: Ledger) -> None:
    """Delete the dropped commits, and the snapshots of lower floors. Higher ones may be a successor's."""
    if floor := ledger.floor:
        ledger.sweep()
        for step in snapshot_steps(ledger.floor_folder):
            if step < floor.step and step not in floor.digests:
                stores.remove(f"{ledger.floor_folder}/step-{step}")


def check_floor(ledger: Ledger) -> None:
    """Raise a `LedgerError` unless the snapshots of the ledger's floor, if it has one, are whole."""
    for step, digest in (ledger.floor.digests if ledger.floor else {}).items():
        _check(f"{ledger.floor_folder}/step-{step}", digest, "restore it from a copy, unless the floor has moved")


def stored_digest(folder: Path) -> str:
    """Return the digest (hex) of the weights and moments in a local snapshot. It holds one tensor at a time."""
    from safetensors import safe_open  # late: a coordinator that does not compact needs no torch

    from zoray._core.update.digest import moments_digest, tensor_digest

    total = 0
    for name in _tensor_files(folder):
        file: Any = safe_open(folder / name, framework="pt")
        if name == MOMENTS:
            total += sum(moments_digest({key: file.get_tensor(key)}) for key in file.offset_keys())
        else:
            starts = json.loads(file.metadata()["starts"])
            total += sum(tensor_digest(key, file.get_tensor(key), start) for key, start in starts.items())
    return f"{total % 2**64:016x}"


def _tensor_files(folder: Path) -> list[str]:
    size = json.loads((folder / MANIFEST).read_text())["parts"]
    parts = [part_name(rank, size) for rank in range(size)]
    return [*parts, MOMENTS] if (folder / MOMENTS).exists() else parts


def _check(place: str, digest: str, advice: str) -> None:
    try:
        with stores.local_folder(place) as local:
            actual = stored_digest(local)
    except Exception as error:
        raise LedgerError(f"The snapshot cannot be read: {error}", where=place, advice=advice) from error
    if actual != digest:
        what = f"The snapshot has the digest {actual}, and the replicas agreed on {digest}."
        raise LedgerError(what, where=place, advice=advice)


def _secure(source: str, target: str, digest: str, confirm: Callable[[], None]) -> None:
    """Make `target` a durable snapshot with this digest. On the disk of `source`, it takes no room."""
    advice = "nothing is dropped; name another snapshot with --before, or delete this one"
    is_there = False
    with suppress(LedgerError):
        _check(target, digest, advice)
        is_there = True
    try:
        if not is_there:
            _check(source, digest, advice)
            with stores.local_folder(source) as local, stores.new_files(target, last=MANIFEST) as staging:
                for name in (*_tensor_files(local), MANIFEST):
                    _link_or_copy(local / name, staging / name)
                confirm()
        if not stores.is_uri(target):
            _sync_folders(Path(target))
    except OSError as error:
        what = f"The snapshot cannot be stored with the ledger: {error}"
        raise LedgerError(what, where=target, advice="nothing is dropped; make room there, and try again") from error
    if not is_there:
        _check(target, digest, "nothing is dropped; check that storage, and try again")


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)  # snapshots are replaced by renaming, and never changed in place
    except OSError:
        shutil.copyfile(source, target)


def _sync_folders(snapshot: Path) -> None:
    for folder in (snapshot, *snapshot.parents[:2]):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            stores.flush_to_disk(descriptor)
        finally:
            os.close(descriptor)
