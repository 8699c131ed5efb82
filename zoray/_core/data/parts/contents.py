"""A run knows data files by their content: an upload, a copy or a download has another path and time on each machine.

Files are read for that once. Their digests are then noted under their paths, sizes and times, here and with the run.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property

from zoray._core.data.parts.index import read_file, write_file
from zoray._core.data.parts.with_run import RunTokens
from zoray._core.data.progress import Ticker
from zoray._core.system import files as stores
from zoray._core.system.files import File
from zoray.errors import DataError, reason

_BLOCK_BYTES = 8 << 20
_DIGEST_BYTES = 32


def key_of(files: Iterable[File], recipe: object) -> str:
    """Return the key of what is made of some files. `recipe` is all else that it depends on, as a JSON value."""
    return hashlib.sha256(json.dumps([list(files), recipe]).encode()).hexdigest()[:32]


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

    @cached_property
    def key(self) -> str:
        """Return its key in the run, or raise `DataError`. It may rest on the run's word, so no cache uses it."""
        return key_of([File(file.name, file.size, "") for file in self._files], [self._digest().hex(), self._recipe])

    def may_be_stored(self) -> bool:
        """Return whether this process writes to the run, and no file has changed while it was read."""
        return self.run.may_write and self._list_again() == self._files

    def _digest(self) -> bytes:
        key = key_of(self._files, "digest")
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
            if self._list_again() == self._files:
                self.run.write(name, digest)
                with suppress(OSError):
                    noted.parent.mkdir(parents=True, exist_ok=True)
                    write_file(noted, digest, 0o666)
            return digest


def _if_whole(digest: bytes | None) -> bytes | None:
    return digest if digest and len(digest) == _DIGEST_BYTES else None


def _read_digest(files: list[File]) -> bytes:
    digest = hashlib.sha256()
    ticker = Ticker()
    done = 0
    for file in files:
        try:
            with stores.open_file(file.path) as stream:
                while block := stream.read(_BLOCK_BYTES):
                    digest.update(block)
                    done += len(block)
                    ticker.say("hashing the data: {:,} MiB so far", done >> 20)
        except Exception as error:  # the client of an object store has its own kinds
            what = f"The file cannot be read: {reason(error)}."
            raise DataError(what, where=file.path, advice="Check its permissions, and its storage.") from error
    return digest.digest()
