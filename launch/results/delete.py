"""`zoray delete`: removes the files that Zoray has written for one run, and no others."""

from __future__ import annotations

import errno
import os
import shlex
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import typer

from launch.policy.uploads import is_key_file
from launch.stored.code import stored_keys
from launch.stored.summary import remove_start_error
from launch.terminal.console import plain_console, size
from zoray.data.parts.users import CachedTokens
from zoray.errors import ConfigError, RunError, shorten
from zoray.ledger.store import open_store
from zoray.ledger.store.base import CONFIG, RUN_ID
from zoray.ledger.store.manifest import CHUNKS, VERSIONS
from zoray.ledger.store.objects import Objects
from zoray.run.folder import RunFolder, StorageError
from zoray.run.own_files import RUN, SNAPSHOTS, Listing
from zoray.run.retention import snapshot_names
from zoray.run.snapshot_owner import OWNER, owner_of
from zoray.run_file.uploads import INPUTS
from zoray.system.deleting import Proof
from zoray.system.files import cache_root, resolved

_LOCKS = ("lock", ".flock")

_LAST = (*_LOCKS, RUN_ID, CHUNKS, VERSIONS, CONFIG)
"""The names by which a run is recognized. They go last, so that the command can be repeated after an interruption."""


def delete(run: str, yes: bool, output_dir: str) -> None:
    """Say what goes, ask unless `yes`, and delete it. It raises what `Deletion` and `confirm` do."""
    folder = RunFolder.meant_by(run, output_dir, to_change=True)
    if probes := left_probes(folder):
        for name, proof in probes.items():
            folder.store.remove(name, proof)
        plain_console().print(f"{folder.address} has no run; the test objects of an interrupted start are deleted")
        return
    deletion = Deletion(RunFolder.find(run, output_dir, to_change=True))
    deletion.announce()
    if not yes:
        confirm()
    deletion.carry_out()


def left_probes(folder: RunFolder) -> dict[str, Proof]:
    """Return the objects with which an interrupted start has tested a bucket, if there is no run beside them."""
    if not folder.store.is_remote or folder.store.has(CONFIG) or folder.store.has_ledger():
        return {}
    return Objects(folder.address).probes()


def confirm() -> None:
    """Raise a `RunError` unless the user agrees."""
    try:
        typer.confirm("Delete it for good?", abort=True)
    except typer.Abort:
        raise RunError("Nothing is deleted.", advice="answer y, or add --yes") from None


class Deletion:
    """The files of one run that is to be deleted.

    Raises:
        RunError: The run is in progress, is a link, has a privacy key among its files, or is no run.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        _require_ended_run(folder)
        try:
            keys = stored_keys(folder)
        except ConfigError:
            keys = {}
            plain_console(stderr=True).print(f"warning: {CONFIG} is damaged, so any snapshots in a snapshot_dir stay")
        self._is_private = bool(keys.get("privacy"))
        snapshot_dir = keys.get("snapshot_dir")
        self._snapshot_place = folder.snapshots_in(snapshot_dir) if isinstance(snapshot_dir, str) else None
        with _storage_errors(folder):
            self._look()

    def _look(self) -> None:
        """List the run's files, its cached tokens, and the files in its `snapshot_dir` if it owns them."""
        self._tokens = CachedTokens(self._folder.address)
        self._files = Listing(self._folder.address, RUN)
        _require_no_key(self._files)
        self._snapshots: Listing | None = None
        self._note = ""
        if (place := self._snapshot_place) is None:
            return
        owner = owner_of(place)
        if owner and owner.is_run(self._folder):
            self._snapshots = Listing(place, SNAPSHOTS)
            _require_no_key(self._snapshots)
        elif snapshot_names(place):
            why = f"their owner is a run that was last at {owner.run}" if owner else "they record no owner"
            self._note = f"the snapshots in {place} stay: {why}"

    def announce(self) -> None:
        """Print what goes, with its size, and what stays."""
        say = plain_console().print
        sizes: Counter[str] = Counter()
        for path, length in self._files.own.items():
            sizes[_top(path)] += length
        say(f"this deletes {size(sizes.total())} in {self._folder.address}:")
        for name in ("ledger", INPUTS, "snapshots", "tokens"):
            if name in sizes:
                say(f"  {name}: {size(sizes.pop(name))}")
        say(f"  configuration, log, metrics and the rest: {size(sizes.total())}")
        if self._snapshots and self._snapshots.own:
            say(f"and {size(sum(self._snapshots.own.values()))} of snapshots in {self._snapshots.address}")
        if cached := self._tokens.own_bytes():
            say(f"and {size(cached)} of tokens in {cache_root()}, which no other run uses")
        if self._note:
            say(self._note)
        listings = [(resolved(listing.address), listing) for listing in (self._files, self._snapshots) if listing]
        going = {f"{root}/{path}" for root, listing in listings for path in listing.own}
        for root, listing in listings:  # one may be inside the other
            staying = (path for path in listing.others if f"{root}/{path}" not in going)
            if names := sorted(set(map(listing.foreign_part, staying))):
                say(f"other files stay in {listing.address}: {shorten(names)}")
        for link in filter(os.path.islink, [*sorted(going), self._snapshot_place or ""]):
            if not Path(resolved(link)).is_relative_to(resolved(self._folder.address)):
                say(f"{link} is a link: {resolved(link)} stays")
        if self._is_private:
            say("the privacy key stays, and the budget that the run has spent stays spent")

    def carry_out(self) -> None:
        """Delete the files, under the run's lock.

        Raises:
            RunError: The run was resumed meanwhile.
            StorageError: A file cannot be deleted.
        """
        folder = self._folder
        proof = _require_ended_run(folder)
        with _storage_errors(folder), ExitStack() as locked:
            try:
                locked.enter_context(folder.store.lock())
            except StorageError as error:  # on a full disk, no job gets the lock either
                if getattr(error.__cause__, "errno", None) not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            self._look()
            self._tokens.remove()
            early = [path for path in self._files.own if _top(path) not in _LAST]
            # Without the ledger, nothing takes the rest for a run.
            self._files.remove(sorted(early, key=lambda path: path != folder.store.ledger_file), proof)
            if self._snapshots:
                owned = Proof.of_job(self._snapshots.address)
                self._snapshots.remove([path for path in self._snapshots.own if path != OWNER], owned)
                self._snapshots.remove([path for path in self._snapshots.own if path == OWNER], owned)
            locked.close()
            rest = Listing(folder.address, RUN)
            rest.remove(sorted(rest.own, key=lambda path: (path == RUN_ID, path)), proof)
        remove_start_error(folder)
        plain_console().print(f"{folder.name} is deleted")


def _require_ended_run(folder: RunFolder) -> Proof:
    store = folder.store
    if os.path.islink(folder.address):
        advice = f"name the run itself: `zoray delete {shlex.quote(os.path.realpath(folder.address))}`"
        raise RunError(f"{folder.address} is a link, and no link is followed.", advice=advice)
    for link in filter(os.path.islink, map(store.locate, _LOCKS)):  # taking the lock would write to its target
        raise RunError("The run's lock is a link, and no link is followed.", where=link, advice="remove that link")
    proof = store.require_proof()  # any project may have a config.yaml
    if store.owner() is not None:
        advice = f"stop it first: `zoray stop {shlex.quote(folder.reference)}`"
        raise RunError(f"{folder.name} is in progress.", where=folder.address, advice=advice)
    return proof


def _require_no_key(listing: Listing) -> None:
    """Raise a `RunError` if a privacy key would go, whose folder counts the spent budget."""
    for path in listing.own:
        if path.endswith("/key.json") and is_key_file(open_store(listing.address).read(path) or b""):
            what = "A privacy key lies among the run's files, and the record of its spent budget is never deleted."
            raise RunError(what, where=f"{listing.address}/{path}", advice="delete the other files by hand")


def _top(path: str) -> str:
    return path.partition("/")[0]


@contextmanager
def _storage_errors(folder: RunFolder) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        advice = "get the right to read and delete there, and run this again"
        raise StorageError(f"The run is not wholly deleted: {error}.", where=folder.address, advice=advice) from error
