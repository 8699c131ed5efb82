"""Which run may write and delete in `SNAPSHOT_DIR/NAME`, where every run of that name looks for its snapshots.

The folder records its owner's address and random ID. The address tells a run from its copy, and the ID from another
run that has the same address, later or on another machine.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import threading
from contextlib import suppress
from typing import NamedTuple

from zoray.errors import ConfigError, RunError
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import CONFIG, RUN_ID, new_id
from zoray.run.folder import RunFolder, StorageError
from zoray.run.only_copy import stored_digests
from zoray.run.own_files import SNAPSHOTS, Listing
from zoray.run.retention import MANIFEST, snapshot_names
from zoray.run_file.yaml12 import read_document
from zoray.schema import RunConfig
from zoray.system import files as stores

OWNER = ".owner.json"

_RECORD_BYTES = 1 << 16

_SNAPSHOT_START = re.compile(
    rb'.{8}\{"(__metadata__": ?\{"starts"|[^"]+": ?\{"dtype")|\{"parts": |\{"run": ', re.DOTALL
)
"""How the files in a folder of snapshots begin: a part, the moments, a manifest, and the record of an owner."""


class Owner(NamedTuple):
    """The address of a run, without links, and its ID."""

    run: str
    id: str

    def is_run(self, folder: RunFolder) -> bool:
        """Return whether this is that very run."""
        return self.id == _id_of(folder) and folder.is_at(self.run)


def owner_of(place: str) -> Owner | None:
    """Return the recorded owner of a folder of snapshots. It may have none."""
    if OWNER in stores.list_names(place):
        with suppress(ValueError, KeyError, TypeError):
            record = json.loads(stores.read_start(f"{place}/{OWNER}", _RECORD_BYTES))
            return Owner(str(record["run"]), str(record["id"]))
    return None


def take_for_new_run(folder: RunFolder, config: RunConfig) -> None:
    """Make a run without a ledger the owner of its folder in `snapshot_dir`.

    Raises:
        RunError: That cannot be written, or is another run's.
    """
    if config.snapshot_dir is None:
        return
    place = folder.snapshots_of(config)
    try:
        owner = owner_of(place)
        other = _other_user(place, owner.run, folder) if owner else None
        if snapshot_names(place) or (other and other.store.owner()):
            what = f"There are snapshots of another run called {folder.name}{f', {other.address}' if other else ''}."
            raise RunError(what, where=place, advice="choose another run_name or snapshot_dir, or delete them")
        if owner is None:
            _require_no_lookalike(place)
        stores.check_writable(place)
        _record(folder, place)
    except OSError as error:
        advice = getattr(error, "advice", "make room there, or fix the storage")
        raise RunError(f"Snapshots cannot be kept there: {error}.", where="snapshot_dir", advice=advice) from error


def take_for_stored_run(folder: RunFolder, config: RunConfig, ledger: Ledger) -> None:
    """Make a run the owner of its snapshots before it changes any. It may have moved, or have recorded no owner.

    Raises:
        RunError: They are another run's.
        OSError: Their folder fails or hangs.
    """
    place = folder.snapshots_of(config)
    if config.snapshot_dir is None and not os.path.islink(place):
        return
    _require_reply(place)
    owner = owner_of(place)
    if owner and owner.is_run(folder):
        return
    # Without a record, a copy's configuration still says where its original began.
    other = _other_user(place, owner.run if owner else os.path.join(config.output_dir, folder.name), folder)
    copying = f"zoray copy {shlex.quote(folder.address)} --to NEW"
    advice = f"give this run another snapshot_dir=DIR. If it is a copy, `{copying}` makes one with its own snapshots"
    if other and (snapshot_names(place) or other.store.owner()):
        what = f"These snapshots belong to {other.address}, and {folder.address} would overwrite and delete them."
        raise RunError(what, where=place, advice=advice)
    has_moved = owner is not None and owner.id == _id_of(folder)
    if not has_moved and not _fit_the_run(place, folder, ledger):
        what = f"These snapshots are not those that {folder.address} has recorded: they are another run's, or damaged."
        raise RunError(what, where=place, advice=advice)
    if owner is None and not _has_complete(place):
        _require_no_lookalike(place)
    _record(folder, place)


def _has_complete(place: str) -> bool:
    return any(MANIFEST in stores.list_names(f"{place}/{name}") for name in snapshot_names(place))


def _require_no_lookalike(place: str) -> None:
    """Raise a `RunError` if a folder without an owner has a file that a run would take for its own, by its name."""
    root = stores.resolved(place)
    for path, size in Listing(root, SNAPSHOTS).own.items():
        if size and not _SNAPSHOT_START.match(stores.read_start(f"{root}/{path}", _RECORD_BYTES)):
            what = "Zoray has not written this file, or it is damaged, and a run would overwrite or delete it."
            raise RunError(what, where=f"{place}/{path}", advice="move it away, or choose another snapshot_dir")


def _id_of(folder: RunFolder) -> str | None:
    return (folder.store.read(RUN_ID) or b"").decode(errors="replace") or None


def _record(folder: RunFolder, place: str) -> None:
    run_id = _id_of(folder)
    if run_id is None:
        run_id = new_id().decode()
        folder.store.write(RUN_ID, run_id.encode())
    with stores.new_files(place) as staging:
        (staging / OWNER).write_text(json.dumps(Owner(stores.resolved(folder.address), run_id)._asdict()))


def _other_user(place: str, address: str, folder: RunFolder) -> RunFolder | None:
    """Return the run at an address, if that is not `folder`, is within reach, and has its snapshots in `place`."""
    with suppress(OSError, StorageError, ConfigError):
        other = RunFolder.at(address)
        if not folder.is_at(other.address) and other.store.has(CONFIG):
            with other.store.local_file(CONFIG) as path:
                snapshot_dir = read_document(path).data.get("snapshot_dir")
            theirs = other.snapshots_in(None if snapshot_dir is None else str(snapshot_dir))
            return other if stores.resolved(theirs) == stores.resolved(place) else None
    return None


def _fit_the_run(place: str, folder: RunFolder, ledger: Ledger) -> bool:
    """Return whether a folder has no snapshots, or one with a digest of the run and none from beyond the run's end.

    Not all have to fit: one may be damaged, or be of commits that were cut away.
    """
    recorded = {int(row["step"]): str(row["digest"]) for row in folder.scan("digests")}
    recorded |= ledger.floor.digests if ledger.floor else {}
    end = max([ledger.next_step, *recorded])
    is_empty = True
    for name, (step, digest) in sorted(snapshot_names(place).items(), key=lambda item: item[1], reverse=True):
        if MANIFEST not in stores.list_names(f"{place}/{name}"):
            continue
        if step > end:
            return False
        if step in recorded and recorded[step] == (digest or stored_digests(f"{place}/{name}").whole):
            return True
        is_empty = False
    return is_empty


def _require_reply(place: str) -> None:
    if timeout := stores.timeouts_of(place).listing:
        # Nothing interrupts a call to a mount that hangs.
        looking = threading.Thread(target=os.path.exists, args=(f"{place}/{OWNER}",), daemon=True)
        looking.start()
        looking.join(timeout)
        if looking.is_alive():
            raise TimeoutError(f"{place} has not replied for {timeout:g} s")
