"""A run knows data files by their content: an upload, a copy or a download has another path and time on each machine.

Files are read for that once. Their digests are then noted under their paths, sizes and times, here and with the run.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, cached_property
from importlib.metadata import version
from pathlib import Path

from zoray.data.parts.index import read_file, write_file
from zoray.data.parts.with_run import RunTokens
from zoray.errors import DataError, reason
from zoray.system import files as stores
from zoray.system.files import File
from zoray.system.progress import Ticker, share_line
from zoray.system.sources import code_digest

_BLOCK_BYTES = 8 << 20
_DIGEST_BYTES = 32

_HASHED_BYTES = 16 << 20
"""Size of local files up to which they are always known by their content. Some file systems have fixed times."""

_UNPACKED_BY_RAY = re.compile(r"/runtime_resources/(py_modules|working_dir)_files/")
"""Ray unpacks an upload to another path for each job, so its files are known by their content alone."""


def key_of(files: Iterable[File], recipe: object) -> str:
    """Return the key of what is made of some files. `recipe` is all else that it depends on, as a JSON value."""
    return hashlib.sha256(json.dumps([list(files), recipe]).encode()).hexdigest()[:32]


def local_key(files: list[File], recipe: object) -> str:
    """Return the key of the same in this machine's cache, which outlasts edits of the files and upgrades."""
    paths = [Path(path) for path in stores.local_paths(file.path for file in files) if os.path.isfile(path)]
    versions: list[object] = []
    with suppress(OSError):  # their reader reports it
        if paths and len(paths) == len(files) and all(_UNPACKED_BY_RAY.search(file.path) for file in files):
            by_content = [File(file.name, file.size, _file_digest(file, _stamp(Path(file.path)))) for file in files]
            return key_of(by_content, [_software(), recipe])
        versions += map(_stamp, paths)
        if sum(file.size for file in files) <= _HASHED_BYTES:
            versions += (hashlib.sha256(path.read_bytes()).hexdigest() for path in paths)
    return key_of(files, [versions, _software(), recipe])


@cache
def _file_digest(file: File, stamp: tuple[int, int]) -> str:
    """Return the SHA-256 (hex) of a local file. It is read once for each `_stamp`."""
    with open(file.path, "rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def _stamp(path: Path) -> tuple[int, int]:
    """Return a file's inode and ctime. Archives and `cp -p` set the mtime, but they cannot set these."""
    status = path.stat()
    return status.st_ino, status.st_ctime_ns


@cache
def _software() -> list[str]:
    return [code_digest(), version("transformers"), version("tokenizers")]


class Shared:
    """What is made of some files, and kept with a run.

    Args:
        recipe: The same as for `key_of`.
        list_again: Function that returns the files as they are now.
    """

    def __init__(self, run: RunTokens, files: list[File], recipe: object, list_again: Callable[[], list[File]]) -> None:
        self.run = run
        self._files = files
        self._recipe = recipe
        self._list_again = list_again
        self._version = local_key(files, "digest")

    @cached_property
    def key(self) -> str:
        """Return its key in the run, or raise `DataError`. It may rest on the run's word, so no cache uses it."""
        return key_of([File(file.name, file.size, "") for file in self._files], [self._digest.hex(), self._recipe])

    def may_be_stored(self) -> bool:
        """Return whether this process writes to the run, and no file has changed while it was read."""
        if not self.run.may_write:
            return False
        # New permissions give a file a new ctime too, and Kubernetes may set them whenever a pod starts.
        return self._is_untouched() or _read_digest(self._list_again()) == self._digest

    def _is_untouched(self) -> bool:
        return local_key(self._list_again(), "digest") == self._version

    @cached_property
    def _digest(self) -> bytes:
        key = self._version
        name = f"files/{key}"
        noted = stores.cache_root() / "tokenized" / f"{key}.sha256"

        def find() -> bytes | None:
            return _if_whole(self.run.read(name, _DIGEST_BYTES + 1))

        with suppress(OSError):
            if digest := _if_whole(read_file(noted)):
                if self.run.may_write and find() is None:
                    self.run.write(name, digest)
                return digest
        with self.run.turn(key, find) as found:
            if found is not None:
                return found
            digest = _read_digest(self._files)
            if self._is_untouched():
                self.run.write(name, digest)
                with suppress(OSError):
                    stores.make_folder(noted.parent)
                    write_file(noted, digest, stores.FILE_MODE)
            return digest


def _if_whole(digest: bytes | None) -> bytes | None:
    return digest if digest and len(digest) == _DIGEST_BYTES else None


def _read_digest(files: list[File]) -> bytes:
    digest = hashlib.sha256()
    ticker = Ticker()
    total = max(1, sum(file.size for file in files))
    done = 0
    for file in files:
        try:
            with stores.open_file(file.path) as stream:
                while block := stream.read(_BLOCK_BYTES):
                    digest.update(block)
                    done += len(block)
                    ticker.say("{}", share_line("hashing the data", done / total))
        except Exception as error:  # the client of an object store has its own kinds
            what = f"The file cannot be read: {reason(error)}."
            raise DataError(what, where=file.path, advice="Check its permissions, and its storage.") from error
    return digest.digest()
