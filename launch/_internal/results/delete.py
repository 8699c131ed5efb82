"""`zoray delete`: removes the files that Zoray has written for one run, and no others."""

from __future__ import annotations

import errno
import os
import re
import shlex
import shutil
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import typer

from launch._internal.policy.uploads import is_key_file
from launch._internal.stored.code import stored_keys
from launch._internal.stored.summary import remove_start_error
from launch._internal.terminal.console import plain_console, size
from zoray._core.config.uploads import INPUTS
from zoray._core.run.folder import SPARE_CONFIG, TRAINABLE_FILE, RunFolder, StorageError
from zoray._core.store import open_store
from zoray._core.store.base import CONFIG
from zoray._core.store.manifest import CHUNKS, VERSIONS
from zoray._core.store.objects import Objects
from zoray._core.system.files import absolute, is_uri
from zoray.errors import ConfigError, RunError, shorten

_LOCKS = ("lock", ".flock")
_LATER_NAMES = {SPARE_CONFIG, TRAINABLE_FILE, INPUTS, "tokens", "self_checks.json", "plot.png"}
_OF_TRACKERS = {"tensorboard", "trackers", "wandb"}
_DRAFT = re.compile(r"\.new-.+|\w+\.json\.\d+\.tmp")
_SNAPSHOT = re.compile(r"step-\d+(-[0-9a-f]{16})?|\.transfer-.+")

_LAST = (*_LOCKS, CHUNKS, VERSIONS, CONFIG)
"""The names by which a run is recognized. They go last, so that the command can be repeated after an interruption."""


def delete(run: str, yes: bool, output_dir: str) -> None:
    """Say what goes, ask unless `yes`, and delete it. It raises what `Deletion` and `confirm` do."""
    deletion = Deletion(RunFolder.find(run, output_dir))
    deletion.announce()
    if not yes:
        confirm()
    deletion.carry_out()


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
        self._snapshots: _Place | None = None
        if isinstance(snapshot_dir := keys.get("snapshot_dir"), str):
            self._snapshots = _Place(os.path.join(absolute(snapshot_dir, start=folder.output_dir), folder.name))
            self._snapshots.require_no_key(self._snapshots.snapshots())
        self._place = _Place(folder.address)
        self._place.require_no_key(self._own_names())

    def _own_names(self) -> list[str]:
        """Return the run's files and folders. The ledger is first: without it, nothing takes the rest for a run."""
        own = {*self._folder.store.own_names, *_LOCKS, *_LATER_NAMES, *_OF_TRACKERS}
        names = (name for name in self._place.entries if name in own or _DRAFT.fullmatch(name))
        return sorted(names, key=lambda name: (name != "ledger", name))

    def announce(self) -> None:
        """Print what goes, with its size, and what stays."""
        say = plain_console().print
        own = self._own_names()
        say(f"this deletes {size(self._place.size(own))} in {self._folder.address}:")
        large = [name for name in own if name in ("ledger", "snapshots", INPUTS, "tokens")]
        for name in large:
            say(f"  {name}: {size(self._place.size([name]))}")
        say(f"  configuration, log, metrics and the rest: {size(self._place.size(set(own) - set(large)))}")
        if self._snapshots and (steps := self._snapshots.snapshots()):
            say(f"and {size(self._snapshots.size(steps))} of snapshots in {self._snapshots.address}")
        if others := sorted(self._place.entries.keys() - own):
            say(f"other files stay in that folder: {shorten(others)}")
        paths = [*map(self._folder.store.locate, own), self._snapshots.address if self._snapshots else ""]
        for link in filter(os.path.islink, paths):
            say(f"{link} is a link: {os.path.realpath(link)} stays")
        if self._is_private:
            say("the privacy key stays, and the budget that the run has spent stays spent")

    def carry_out(self) -> None:
        """Delete the files, under the run's lock.

        Raises:
            RunError: The run was resumed meanwhile.
            StorageError: A file cannot be deleted.
        """
        folder = self._folder
        _require_ended_run(folder)
        with ExitStack() as locked:
            try:
                locked.enter_context(folder.store.lock())
            except StorageError as error:  # on a full disk, no job gets the lock either
                if getattr(error.__cause__, "errno", None) not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            self._place.refresh()
            self._place.remove([name for name in self._own_names() if name not in _LAST])
            if self._snapshots:
                self._snapshots.refresh()
                self._snapshots.remove(self._snapshots.snapshots())
        self._place.refresh()
        self._place.remove(self._own_names())
        remove_start_error(folder)
        plain_console().print(f"{folder.name} is deleted")


def _require_ended_run(folder: RunFolder) -> None:
    store = folder.store
    if os.path.islink(folder.address):
        advice = f"name the run itself: `zoray delete {shlex.quote(os.path.realpath(folder.address))}`"
        raise RunError(f"{folder.address} is a link, and no link is followed.", advice=advice)
    for link in filter(os.path.islink, map(store.locate, _LOCKS)):  # taking the lock would write to its target
        raise RunError("The run's lock is a link, and no link is followed.", where=link, advice="remove that link")
    was_locked = bool(store.names(VERSIONS)) if store.is_remote else all(map(store.has, _LOCKS))
    if not (store.has_ledger() or was_locked):  # any project may have a config.yaml
        what = "The folder has neither the ledger nor the lock of a run, so nothing is deleted."
        raise RunError(what, where=folder.address, advice="give the path of the run's own folder")
    if store.owner() is not None:
        advice = f"stop it first: `zoray stop {shlex.quote(folder.reference)}`"
        raise RunError(f"{folder.name} is in progress.", where=folder.address, advice=advice)


class _Place:
    """A folder, or a prefix in a bucket. A link counts as a file, and a place that is a link as empty.

    Attributes:
        entries: For each name directly in the place, the sizes of the files at or below it, by their relative paths.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self._objects = Objects(address) if is_uri(address) else None
        self.refresh()

    def refresh(self) -> None:
        """List the files again."""
        self.entries: dict[str, dict[str, int]] = {}
        try:
            for path, length in self._objects.sizes().items() if self._objects else self._local_sizes():
                self.entries.setdefault(path.partition("/")[0], {})[path] = length
        except OSError as error:
            raise self._failure(str(error)) from error

    def _local_sizes(self) -> Iterator[tuple[str, int]]:
        for parent, folders, files in () if os.path.islink(self.address) else os.walk(self.address):
            inside = Path(parent).relative_to(self.address)
            yield from ((str(inside / name), 0) for name in folders)
            yield from ((str(inside / name), Path(parent, name).lstat().st_size) for name in files)

    def size(self, names: Iterable[str]) -> int:
        """Return the bytes of some entries."""
        return sum(sum(self.entries[name].values()) for name in names)

    def snapshots(self) -> list[str]:
        """Return the entries that are snapshots."""
        return list(filter(_SNAPSHOT.fullmatch, self.entries))

    def require_no_key(self, names: Iterable[str]) -> None:
        """Raise a `RunError` if one of these entries has a privacy key, whose folder counts the spent budget."""
        for path in (path for name in names for path in self.entries[name] if path.endswith("/key.json")):
            if is_key_file(open_store(self.address).read(path) or b""):
                what = "A privacy key lies among the run's files, and the record of its spent budget is never deleted."
                raise RunError(what, where=f"{self.address}/{path}", advice="delete the other files by hand")

    def remove(self, names: list[str]) -> None:
        """Delete some entries in their order, and then the folder if it is empty."""
        for name in names:
            path = Path(self.address, name)
            try:
                if self._objects:
                    self._objects.remove(list(self.entries[name]))
                elif path.is_dir() and not path.is_symlink():
                    shutil.rmtree(path)
                else:
                    path.unlink(missing_ok=True)
            except OSError as error:
                raise self._failure(f"{name}: {error.strerror}") from error
        self.refresh()
        # S3's denial is only a warning. An empty object that ends in a slash stands for a folder.
        if left := [name for name in names if any(not file.endswith("/") for file in self.entries.get(name, ()))]:
            raise self._failure(f"{shorten(left)} could not be removed")
        if not self._objects:
            with suppress(OSError):  # it has other files
                os.rmdir(self.address)

    def _failure(self, why: str) -> StorageError:
        advice = "get the right to delete there, and run this again"
        return StorageError(f"The run is not wholly deleted: {why}.", where=self.address, advice=advice)
