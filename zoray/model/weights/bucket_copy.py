"""Downloads a model's files from an object store. Finished files outlast an interruption, and progress is reported."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path

from filelock import FileLock, Timeout

from zoray.system import files as stores
from zoray.system.deleting import Proof, remove_tree
from zoray.system.progress import Ticker, share_line

_FILES_AT_ONCE = 8
_WATCH_INTERVAL = 0.5
_PARTIAL = ".partial"


def copy_missing(files: Sequence[stores.File], folder: Path, last: str) -> None:
    """Download the files that a folder lacks, or wait for the process that does. The one called `last` comes last."""
    meter = _Meter(files, folder)
    # Beside the folder, which other processes may list meanwhile. On some shared disks, each machine gets the lock.
    staging = Path(f"{folder}{_PARTIAL}-{secrets.token_hex(8)}")
    lock = FileLock(f"{folder}.lock")
    while not lock.is_locked:
        try:
            lock.acquire(timeout=_WATCH_INTERVAL)
        except Timeout:
            meter.look()
    try:
        for other in _stagings(folder):
            if proof := Proof.by_age(other):
                remove_tree(other, proof, ignore_errors=True)
        staging.mkdir()
        missing = [file for file in files if not (folder / file.name).exists()]
        with ThreadPool(_FILES_AT_ONCE) as threads:  # an interrupted process does not wait for these
            for is_last in (False, True):
                group = [file for file in missing if (file.name == last) == is_last]
                copies = threads.map_async(partial(_copy, staging=staging, folder=folder), group, chunksize=1)
                while not copies.ready():
                    copies.wait(_WATCH_INTERVAL)
                    meter.look()
                copies.get()
    finally:
        remove_tree(staging, Proof.made(staging), ignore_errors=True)
        lock.release()


def _stagings(folder: Path) -> list[Path]:
    """Return the folders in which unfinished downloads into a folder keep their files."""
    return list(folder.parent.glob(f"{folder.name}{_PARTIAL}*"))


def _copy(file: stores.File, staging: Path, folder: Path) -> None:
    stores.download([file], staging)
    arrived = staging / file.name
    with arrived.open("rb") as written:
        stores.flush_to_disk(written.fileno())
    arrived.replace(folder / file.name)


def _written_bytes(path: Path) -> int:
    with suppress(FileNotFoundError):
        stat = path.stat()
        return min(stat.st_size, 512 * stat.st_blocks)  # a client may write its parts in any order
    return 0


class _Meter:
    """Says the share of the bytes that have arrived, whenever there are more. So a slow download is no hang."""

    def __init__(self, files: Sequence[stores.File], folder: Path) -> None:
        self._names = [file.name for file in files]
        self._folder = folder
        self._total = max(1, sum(file.size for file in files))
        self._arrived = 0
        self._ticker = Ticker()

    def look(self) -> None:
        places = [*_stagings(self._folder), self._folder]
        arrived = sum(max(_written_bytes(place / name) for place in places) for name in self._names)
        if arrived != self._arrived:
            self._arrived = arrived
            self._ticker.say("{}", share_line("downloading the model", arrived / self._total))
