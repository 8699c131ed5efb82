"""The snapshots at and below a floor, which replay cannot make again: checking, securing and restoring them."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from zoray.errors import LedgerError
from zoray.ledger.floor import FOLDER, SPARE
from zoray.ledger.framing import encode_start
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import CONFIG
from zoray.run.folder import SPARE_CONFIG
from zoray.run.retention import MANIFEST, MOMENTS, Shelf, part_names, snapshot_names, snapshot_place
from zoray.system import files as stores
from zoray.system import presence


class SnapshotError(LedgerError):
    """A snapshot is missing or damaged, as opposed to a store that does not reply."""


class Digests(NamedTuple):
    """The digests (hex) of a stored snapshot: of its weights alone, and of all of it. Empty if that cannot be read."""

    weights: str = ""
    whole: str = ""


def stored_digests(place: str) -> Digests:
    """Read the snapshot at a path or URI, one tensor at a time. Raise an `OSError` only if the store fails."""
    from safetensors import SafetensorError, safe_open  # late: a coordinator that does not compact needs no torch

    from zoray.spsa.update.digest import moments_digest, tensor_digest

    digests = Digests()
    if not stores.list_names(place):
        return digests
    damage = (FileNotFoundError, SafetensorError, KeyError, TypeError, ValueError)
    with stores.local_folder(place) as local, suppress(*damage):
        total = 0
        for name in part_names(local):
            file: Any = safe_open(local / name, framework="pt")
            starts = json.loads(file.metadata()["starts"])
            total += sum(tensor_digest(key, file.get_tensor(key), start) for key, start in starts.items())
        digests = Digests(f"{total % 2**64:016x}")
        if presence.exists(local / MOMENTS):
            file = safe_open(local / MOMENTS, framework="pt")
            total += sum(moments_digest({key: file.get_tensor(key)}) for key in file.offset_keys())
        if presence.exists(local / MANIFEST):
            digests = Digests(digests.weights, f"{total % 2**64:016x}")
    return digests


def _checked_weights(place: str, step: int, digest: str) -> str:
    """Return the digest (hex) of a snapshot's weights alone, or raise a `SnapshotError` unless it is whole."""
    actual = stored_digests(place)
    if actual.whole != digest:
        what = f"The snapshot of step {step} is missing or damaged: it lacks the replicas' digest {digest}."
        raise SnapshotError(what, where=place, advice="stop the run, and `zoray compact` makes it again")
    return actual.weights


def secure(folder: str, snapshots: str, step: int, digest: str, confirm: Callable[[], None]) -> str:
    """Make sure that a folder has a copy of a step's snapshot, whole and durable. Return the digest of its weights.

    The copy has the digest in its name, so no slow replica or replaced coordinator overwrites it with other weights.

    Args:
        snapshots: Path or URI of the run's snapshots, which may be `folder`.

    Raises:
        SnapshotError: Neither of the two has it whole.
        OSError: A store fails.
    """
    named = f"{folder}/step-{step}-{digest}"
    target = named if folder == snapshots else snapshot_place(folder, step, digest)
    try:
        weights = _checked_weights(target, step, digest)
    except SnapshotError:
        source = f"{snapshots}/step-{step}" if folder == snapshots else snapshot_place(snapshots, step, digest)
        # The weights of a damaged copy may be the last. Otherwise a bucket's snapshot is read once, as the new copy.
        if not stores.is_uri(source) or stores.list_names(target) or MANIFEST not in stores.list_names(source):
            _checked_weights(source, step, digest)
        confirm()
        target = named
        _copy(source, target)
        weights = _checked_weights(target, step, digest)
    if not stores.is_uri(target):
        stores.flush_folders([Path(target), *Path(target).parents[:2]])
    return weights


def write_spares(ledger: Ledger, shelf: Shelf) -> None:
    """Keep a second copy of the small records without which no snapshot can be exported."""
    if ledger.floor is None or not ledger.floor.kept:  # a floor that lists no snapshots has another form
        return
    store = shelf.folder.store
    spares = {f"{FOLDER}/{SPARE}": encode_start(ledger.floor, ledger.stored_header), SPARE_CONFIG: store.read(CONFIG)}
    for name, content in spares.items():
        if content and content != store.read(name):
            store.write(name, content)


def faults(ledger: Ledger, shelf: Shelf, steps: Collection[int] | None = None) -> dict[int, SnapshotError]:
    """Return an error for each kept step up to the floor that has no whole snapshot. With `steps`, read only these."""
    floor = ledger.floor
    if floor is None:
        return {}
    digests = floor.digests if floor.kept else shelf.look(floor.step, floor).usable
    errors = {}
    for step in sorted(digests if steps is None else steps):
        weights = {}
        for folder in (ledger.floor_folder, shelf.place):
            place = snapshot_place(folder, step, digests[step])
            weights[place], whole = stored_digests(place)
            if whole == digests[step]:
                break
        else:
            errors[step] = _fault(ledger, step, weights)
    return errors


def check_floor(ledger: Ledger, shelf: Shelf) -> None:
    """Raise a `LedgerError` unless each step that is kept up to the floor has a whole snapshot."""
    try:
        errors = list(faults(ledger, shelf).values())
    except OSError as error:
        raise _unreadable(error) from error
    if errors:
        raise SnapshotError(" ".join(error.what for error in errors), where=errors[-1].where, advice=errors[-1].advice)


def restore_floor(ledger: Ledger, shelf: Shelf, confirm: Callable[[], None], reads_all: bool) -> list[LedgerError]:
    """Restore the floor's copies from the run's snapshots. Return the faults that remain, and let the run go on.

    Args:
        reads_all: Whether to read every kept snapshot. Otherwise those below the floor only have to exist.

    Raises:
        SnapshotError: No snapshot from the floor on is whole.
    """
    floor = ledger.floor
    if floor is None:
        return []
    try:
        stock = shelf.look(ledger.next_step, floor)
        names = {folder: snapshot_names(folder) for folder in (ledger.floor_folder, shelf.place)}
        doubtful = set()
        for step, digest in floor.digests.items():
            folder = ledger.floor_folder if floor.holds(step) else shelf.place
            if reads_all or step == floor.step or (step, digest) not in names[folder].values():
                try:
                    secure(folder, shelf.place, step, digest, confirm)
                except SnapshotError:
                    doubtful.add(step)
        errors = faults(ledger, shelf, doubtful)
        later = (step for step in stock.usable if step > floor.step)
        if floor.step in errors and not any(is_whole(shelf.place, step, stock.usable[step]) for step in later):
            raise errors[floor.step]
        confirm()
        write_spares(ledger, shelf)
    except OSError as error:
        return [_unreadable(error)]  # replicas need only one of the two folders
    return list(errors.values())


def is_whole(folder: str, step: int, digest: str) -> bool:
    """Return whether a folder has a step's snapshot with this digest."""
    return stored_digests(snapshot_place(folder, step, digest)).whole == digest


def _fault(ledger: Ledger, step: int, weights: dict[str, str]) -> SnapshotError:
    """Describe a step that has no whole snapshot, given the digest of the weights at each of its places."""
    assert ledger.floor is not None
    places = [place for place in weights if stores.list_names(place)]
    state = "damaged" if places else "missing"
    what = f"The snapshot of step {step} is {state}, and the commits before it are dropped."
    advice = "restore it from a copy" if places else "restore it from a copy, or name the snapshot_dir that has it"
    if (recorded := ledger.floor.weights(step)) and recorded in weights.values():
        what += f" Its weights are intact: `zoray export RUN --step {step}` gives them."
    if step < ledger.floor_step:
        advice += f"; to give that step up, {'delete it and ' if places else ''}run `zoray compact`"
    return SnapshotError(what, where=" and ".join(places or weights), advice=advice)


def _unreadable(error: OSError) -> LedgerError:
    return LedgerError(f"The run's snapshots cannot be checked: {error}.", advice="check that storage")


def _copy(source: str, target: str) -> None:
    """Copy a snapshot, its manifest last. Within a disk that takes no room, and within an object store no transfer."""
    names = [*(name for name in stores.list_names(source) if name.endswith(".safetensors")), MANIFEST]
    if stores.is_uri(source) and source.partition("://")[0] == target.partition("://")[0]:
        with suppress(stores.StoreError):  # not every store can copy
            for name in names:
                stores.copy_within_store(f"{source}/{name}", f"{target}/{name}")
            return
    with stores.local_folder(source) as local, stores.new_files(target, last=MANIFEST) as staging:
        for name in names:
            try:
                os.link(local / name, staging / name)  # snapshots are replaced by renaming, and never changed in place
            except OSError:
                shutil.copyfile(local / name, staging / name)
