"""The depot: it reads and writes a run's snapshots for machines that do not share their folders.

`depot_files` is the other end. A file travels in pieces with checksums, one at a time. Each transfer has a hidden
folder, and the depot keeps nothing in memory: any call may be repeated, also in a new process.

If the number of shards has changed, each new shard downloads the whole snapshot.
"""

from __future__ import annotations

import os
import re
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from zoray.run.own_files import SNAPSHOTS, is_own, remove_snapshot
from zoray.run.retention import has_room, is_complete, remove_incomplete
from zoray.system import presence
from zoray.system.deleting import Proof, remove_tree
from zoray.system.files import FOLDER_MODE, flush_to_disk, free_bytes

_TRANSFER = ".transfer-"
_FILE = re.compile(r"snapshots/step-(?P<step>\d+)/(?:part-\d+-of-(?P<shards>\d+)|moments|snapshot)\.\w+")


class Piece(NamedTuple):
    """Consecutive bytes of a file, and their CRC-32."""

    content: bytes
    checksum: int

    @classmethod
    def of(cls, content: bytes) -> Piece:
        return cls(content, zlib.crc32(content))

    @property
    def is_intact(self) -> bool:
        return zlib.crc32(self.content) == self.checksum


class Depot:
    """Serves paths such as `snapshots/step-8/snapshot.json`. What fails raises an `OSError`.

    The argument `transfer` is a random number, which the caller chooses for an upload or a download.

    Args:
        roots: The local folder for each first part of a path. Only `snapshots` can be written.
    """

    def __init__(self, roots: Mapping[str, str]) -> None:
        self._roots = {name: Path(folder) for name, folder in roots.items()}

    def sizes(self, folder: str) -> dict[str, int | None]:
        """Return the bytes of each file in a folder by its name, and None for each folder in it."""
        sizes = {}
        for entry in self._local(folder).iterdir():
            with suppress(FileNotFoundError):  # the coordinator prunes meanwhile
                sizes[entry.name] = None if entry.is_dir() else entry.stat().st_size
        return sizes

    def remove(self, path: str) -> None:
        """Delete a snapshot, or one of its files."""
        if re.fullmatch(r"snapshots/step-\d+", path):
            remove_snapshot(str(self._local(path)), Proof.of_job(self._roots["snapshots"]))
        elif re.fullmatch(r"snapshots/step-\d+/[\w.-]+", path) and is_own(path.partition("/")[2], SNAPSHOTS):
            remove_tree(self._local(path), Proof.of_job(self._roots["snapshots"]))
        else:
            raise OSError(f"{path} is no snapshot that a replica may delete")

    def write(self, transfer: int, path: str, size: int, offset: int, piece: Piece) -> bool:
        """Store a piece of a file of `size` bytes, and return whether it is intact. The last completes the file."""
        named = _FILE.fullmatch(path)
        if named is None:
            raise OSError(f"{path} is no file of a snapshot")
        if not piece.is_intact:
            return False
        step = int(named["step"])
        target = self._local(path)
        draft = self._folder_of(transfer, path) / f"{step}-{target.name}"
        is_last = offset + len(piece.content) == size
        if offset and not presence.exists(draft):
            if is_last and presence.exists(target):  # the reply to this call was lost
                return True
            raise OSError("the transfer has stalled for so long that the head has deleted its first pieces")
        whole = size * int(named["shards"] or 1)  # all shards' parts are of about one size
        arrived = self._arrived_bytes(step) if named["shards"] and not offset else 0
        self._require_room(step, size - offset if offset else max(size, whole - arrived), whole)
        self._roots["snapshots"].mkdir(FOLDER_MODE, exist_ok=True)
        draft.parent.mkdir(FOLDER_MODE, exist_ok=True)
        with draft.open("r+b" if offset else "wb") as file:
            file.seek(offset)
            file.write(piece.content)
            file.flush()
            flush_to_disk(file.fileno())  # gigabytes at once would hold up the commits on the same disk
        os.utime(draft.parent)
        if is_last:
            target.parent.mkdir(FOLDER_MODE, exist_ok=True)
            draft.replace(target)
        return True

    def hold(self, transfer: int, paths: list[str]) -> None:
        """Keep files of one snapshot for a download, even if the snapshot is pruned meanwhile."""
        for path in paths:
            source = self._local(path)
            folder = self._folder_of(transfer, path)
            with suppress(OSError):  # without hard links, or on a full disk, `read` takes the file itself
                folder.mkdir(FOLDER_MODE, exist_ok=True)
                os.link(source, folder / source.name)

    def read(self, transfer: int, path: str, offset: int, size: int) -> Piece:
        """Return `size` bytes of a file, or fewer at its end."""
        source = self._local(path)
        held = self._folder_of(transfer, path) / source.name
        if presence.exists(held):
            os.utime(held.parent)
            source = held
        with source.open("rb") as file:
            file.seek(offset)
            return Piece.of(file.read(size))

    def end(self, transfer: int) -> None:
        """Delete what a transfer holds, whether or not it is complete."""
        for name, root in self._roots.items():
            remove_tree(self._folder_of(transfer, name), Proof.of_job(root), ignore_errors=True)

    def sweep(self, idle_seconds: float = 0.0) -> None:
        """Delete the transfers that have not moved for so long, or by default all. Their other end is gone."""
        for root in self._roots.values():
            for folder in root.glob(f"{_TRANSFER}*"):
                with suppress(FileNotFoundError):
                    is_idle = not idle_seconds or time.time() - folder.stat().st_mtime > idle_seconds
                    if is_idle and is_own(f"{folder.name}/", SNAPSHOTS):
                        remove_tree(folder, Proof.of_job(root))

    def _local(self, path: str) -> Path:
        root, *names = path.split("/")
        if root not in self._roots or ".." in names:
            raise OSError(f"{path} is not among the run's snapshots")
        return self._roots[root].joinpath(*names)

    def _folder_of(self, transfer: int, path: str) -> Path:
        return self._local(path.partition("/")[0]) / f"{_TRANSFER}{transfer:x}"

    def _arrived_bytes(self, step: int) -> int:
        """Return how much of a step's parts is on the disk already."""
        patterns = (f"step-{step}/part-*", f"{_TRANSFER}*/{step}-part-*")
        return sum(file.stat().st_size for pattern in patterns for file in self._roots["snapshots"].glob(pattern))

    def _require_room(self, step: int, needed: int, whole: int) -> None:
        """Raise, and delete the files that a step has so far, unless `needed` of its `whole` bytes fit the disk."""
        folder = str(self._roots["snapshots"])
        if not has_room(folder, needed):
            remove_incomplete(folder, step)
        if not has_room(folder, needed):
            free = free_bytes(folder)
            if not is_complete(folder, step):
                with suppress(OSError):
                    remove_snapshot(f"{folder}/step-{step}", Proof.of_job(folder))
            raise OSError(
                f"the head has no room for {whole / 1e6:,.1f} MB beside the commits: {folder} has {free / 1e6:,.0f} MB "
                "free. Make room there, lower save_total_limit, or set snapshot_dir to a bucket or a larger disk"
            )
