"""Which runs have used a folder of the token cache, so that its tokens are deleted with the last of them.

Each run leaves a note in `KEY/runs/`, with its address and its ID. The ID identifies a run whose folder has moved.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from filelock import FileLock, Timeout

from zoray.ledger.store.base import CONFIG, RUN_ID
from zoray.system import presence
from zoray.system.deleting import Proof, draft_in, remove_file, remove_tree, start_of
from zoray.system.files import FOLDER_MODE, cache_root, create_file, is_uri, resolved

LOCK = "lock"
"""The file in a folder of the cache that its writer locks."""

_NOTES = "runs"


class User(NamedTuple):
    """A run's address without links, and its ID. That is empty in a bucket, where a run cannot move."""

    run: str
    id: str

    @classmethod
    def at(cls, run: str) -> User:
        """Return the run at a path or URI."""
        run_id = None if is_uri(run) else start_of(Path(run, RUN_ID))
        return cls(resolved(run), (run_id or b"").decode(errors="replace"))

    @property
    def is_gone(self) -> bool:
        """Return whether the run is surely no longer at its address."""
        if is_uri(self.run):
            return False
        try:
            os.stat(Path(self.run, CONFIG))
        except OSError as error:  # another user's run may be closed to this one
            return isinstance(error, FileNotFoundError)
        return False

    def is_same(self, noted: User) -> bool:
        """Return whether a note is this run's, also from before a move."""
        return noted.run == self.run or (bool(self.id) and noted.id == self.id and noted.is_gone)


_user: ContextVar[User | None] = ContextVar("user of the token cache", default=None)


@contextmanager
def used_by(run: str | None) -> Iterator[None]:
    """Let the examples that are opened in the block count as used by the run at a path or URI."""
    token = _user.set(User.at(run) if run else None)
    try:
        yield
    finally:
        _user.reset(token)


def note_use(folder: Path) -> None:
    """Note the run of `used_by` in a folder of the cache. The caller has its lock."""
    if user := _user.get():
        content = json.dumps(user).encode()
        note = folder / _NOTES / hashlib.sha256(content).hexdigest()[:32]
        if not presence.exists(note):
            note.parent.mkdir(FOLDER_MODE, exist_ok=True)
            with draft_in(note.parent) as draft:
                with create_file(draft) as file:
                    file.write(content)
                draft.replace(note)


class CachedTokens:
    """The folders of this machine's cache that a run has used."""

    def __init__(self, run: str) -> None:
        self._user = User.at(run)
        folders = (notes.parent for notes in cache_root().glob(f"tokenized*/*/{_NOTES}"))
        self._folders = [folder for folder in folders if any(map(self._user.is_same, _notes(folder).values()))]

    def own_bytes(self) -> int:
        """Return the size of those that no other run uses."""
        own = filter(self._is_own, self._folders)
        return sum(path.stat().st_size for folder in own for path in folder.rglob("*") if presence.is_file(path))

    def remove(self) -> None:
        """Delete the folders that no other run uses, and the run's notes in the others."""
        for folder in self._folders:
            # Who has the lock is opening these examples.
            with suppress(Timeout), FileLock(folder / LOCK, timeout=0):
                if self._is_own(folder):
                    for path in folder.iterdir():
                        if path.name not in (LOCK, _NOTES):
                            remove_tree(path, Proof.cached(folder))
                    remove_tree(folder, Proof.cached(folder), ignore_errors=True)  # NFS keeps the open lock
            for path, noted in _notes(folder).items():
                if self._user.is_same(noted):
                    remove_file(path, Proof.cached(folder))

    def _is_own(self, folder: Path) -> bool:
        return all(self._user.is_same(noted) or noted.is_gone for noted in _notes(folder).values())


def _notes(folder: Path) -> dict[Path, User]:
    notes = {}
    for path in (folder / _NOTES).glob("[0-9a-f]*"):
        with suppress(ValueError, TypeError):
            notes[path] = User(*map(str, json.loads(start_of(path) or b"")))
    return notes
