"""The names of the files that Zoray writes for a run. Whatever has another name is the user's, and is never deleted.

A name alone proves nothing: these count only in a folder that has the run's mark (`RunStore.proof`).
A new kind of file in a run needs an entry here. docs/formats.md says what each one is.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, get_args

from zoray.ledger.store.base import RUN_ID
from zoray.ledger.store.objects import PROBE, Objects
from zoray.run.folder import RunFolder, Table, storage_error
from zoray.system import files as stores
from zoray.system.deleting import Proof, remove_empty, remove_file

type Layout = Mapping[str, Layout | Literal["file", "whole"]]
"""The entries of a folder, by regular expressions of their names. A `whole` one is the run's with all that is in it."""

_HEX = "[0-9a-f]{16,}"
_STEP = rf"step-\d+(-{_HEX})?"

_DRAFT = re.compile(rf"\.new-({_HEX}|.+_\d+_\w+)")
"""What a killed writer leaves, in any folder."""

_SNAPSHOT: Layout = {r"(part-\d+-of-\d+|moments)\.safetensors|snapshot\.json": "file"}

SNAPSHOTS: Layout = {
    _STEP: _SNAPSHOT,
    r"\.transfer-[0-9a-f]+": "whole",
    r"\.pruned-by-coordinator-up-to-\d+|\.owner\.json|\.zoray": "file",
}

RUN: Layout = {
    r"config(\.spare)?\.yaml|core\.safetensors|log\.txt|plot\.png|token|lock|\.flock|\.id": "file",
    r"(state|self_checks|handover|metric)\.json((\.\d+)?\.tmp)?": "file",
    PROBE.pattern: "file",
    "ledger": {
        rf"commits\.bin|header|damaged-at-\d+\.bin|\.compacting-{_HEX}": "file",
        "floor": {**SNAPSHOTS, r"headers\.bin": "file"},
        "slots": {r"\d{12}": {r"\d{12}": "file"}},
        "packs": {r"\d{12}": "file"},
    },
    "snapshots": SNAPSHOTS,
    "metrics": {rf"({'|'.join(get_args(Table))})\.jsonl": "file"},
    "inputs": {
        rf"(adapter|tokenizer|code|reward_model)-{_HEX}|zoray-upload|replaced-code|\.tmp\w{{8}}": "whole",
        r"\w+-[0-9a-f]{16}\.(parquet|jsonl)|origin\.md": "file",
    },
    "tokens": {rf"{_HEX}\.json": "file", "files|parts": {_HEX: "file"}, "drafts|turns": {_HEX: "whole"}},
    "manifest": {r"\d{12}": "file"},
    "chunks": {r"\d{12}-[0-9a-f]+\.gz": "file"},
    "requests": {rf"\.?{_HEX}\.(json|reply)(\.{_HEX})?": "file"},
    "orders": {rf"\.?(current|{_HEX})(\.{_HEX})?": "file"},
    "guests": {".+": {rf"\.?{_HEX}(\.{_HEX})?": "file", "replies": {rf"\.?{_HEX}-\d+-[0-9a-f.]+": "file"}}},
    "data": {r"([a-z0-9-]+\.)?digest": "file"},
    "trackers": {"wandb|mlflow": "file"},
    "tensorboard": {r"events\.out\.tfevents\..+": "file"},
    "wandb": {r"(offline-)?run-\d{8}_\d{6}-\w+": "whole", r"latest-run|debug(-[\w.-]+)?\.log": "file"},
}


def is_own(path: str, layout: Layout) -> bool:
    """Return whether Zoray writes a relative path. That of a folder ends with a slash."""
    name, slash, rest = path.partition("/")
    if not path or _DRAFT.fullmatch(name):
        return True
    for pattern, entry in layout.items():
        if re.fullmatch(pattern, name):
            if isinstance(entry, str):
                return entry == "whole" or not slash
            return bool(slash) and is_own(rest, entry)
    return False


def remove_snapshot(place: str, proof: Proof) -> None:
    """Delete the snapshot at a path or URI, but no other file in its folder, such as those of an export."""
    names = [] if os.path.islink(place) else stores.list_names(place)
    own = [name for name in names if is_own(name, _SNAPSHOT)]
    if own == names:
        stores.delete(place, proof)
        return
    for name in reversed(own):  # the manifest first
        stores.delete(f"{place}/{name}", proof)


def remove_run(folder: RunFolder) -> None:
    """Delete a run that has no snapshots elsewhere, but not the files that a user has put into its folder.

    Raises:
        RunError: The folder is no run's.
    """
    if not folder.store.exists():
        return
    proof = folder.store.require_proof()
    try:
        listing = Listing(folder.address, RUN)
        if listing.others:
            listing.remove(sorted(listing.own, key=lambda path: path == RUN_ID), proof)
        else:
            folder.store.delete()
    except OSError as error:
        raise storage_error(error, folder.path) from error


class Listing:
    """What a folder or a prefix in a bucket has now. A link counts as a file, and a folder that is a link as empty.

    A folder that fails raises an `OSError`, and a bucket a `StorageError`.

    Attributes:
        own: Size in bytes of each file that Zoray has written, by its relative path.
        others: Relative paths of all other files.
    """

    def __init__(self, address: str, layout: Layout) -> None:
        self.address = address
        self.own: dict[str, int] = {}
        self.others: list[str] = []
        self._layout = layout
        self._folders: list[str] = []
        self._objects = Objects(address) if stores.is_uri(address) else None
        if self._objects:
            for path, size in self._objects.sizes().items():
                self._add(path, size)
        elif os.path.isdir(address) and not os.path.islink(address):
            self._walk("")

    def _walk(self, folder: str) -> None:
        try:
            entries = sorted(Path(self.address, folder).iterdir())
        except PermissionError:
            if is_own(folder, self._layout):
                raise
            self.others.append(folder)
            return
        for entry in entries:
            if entry.is_dir() and not entry.is_symlink():
                self._walk(f"{folder}{entry.name}/")
            elif not entry.name.startswith(".nfs"):  # deleted already, and still open
                self._add(folder + entry.name, entry.lstat().st_size, entry.is_symlink())
        self._add(folder, 0)

    def _add(self, path: str, size: int, is_link: bool = False) -> None:
        if not path or path.endswith("/"):  # in a bucket, an empty object that stands for a folder
            if is_own(path, self._layout):
                self._folders.append(path)
        elif is_own(path, self._layout) or (is_link and is_own(f"{path}/", self._layout)):
            self.own[path] = size
        else:
            self.others.append(path)

    def foreign_part(self, path: str) -> str:
        """Return the topmost folder of the user's that has one of the `others`, or else that file."""
        folders = (f"{parent}/" for parent in reversed(Path(path).parents[:-1]))
        return next((folder for folder in folders if not is_own(folder, self._layout)), path)

    def remove(self, paths: list[str], proof: Proof) -> None:
        """Delete some of the own files in their order, and then the own folders that are empty."""
        if self._objects:
            self._objects.remove(paths, proof)
            if denied := self._objects.sizes().keys() & paths:  # S3's denial is only a warning
                raise OSError(f"{min(denied)} could not be removed")
            return
        for path in paths:
            remove_file(Path(self.address, path), proof)
        self.remove_empty_folders()

    def remove_empty_folders(self) -> None:
        """Delete the own folders that have nothing in them."""
        for folder in () if self._objects else self._folders:
            remove_empty(Path(self.address, folder))
