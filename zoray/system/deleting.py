"""The one module that deletes local files. `file_clients` deletes in buckets, and `make lint` allows no third.

A caller brings a `Proof` that a thing is Zoray's. A name is no proof: other programs write `log.txt` too.
`tempfile.TemporaryDirectory` may be used anywhere, because it deletes only what it has made.
"""

from __future__ import annotations

import os
import secrets
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

ABANDONED_AFTER = 900.0
"""Seconds without a write after which a download is nobody's. The hub's client may wait five minutes for its turn."""

_READ_BYTES = 1 << 16

_DRAFTS = "zoray-drafts"
"""The folder within a temporary folder that marks it. Unlike a file's content, it needs no room on a full disk."""


class Unproven(OSError):
    """A path is not covered by the proof that came with it. That is a fault in Zoray, and nothing is deleted."""


@dataclass(frozen=True, slots=True)
class Proof:
    """Why the file or folder at the path or URI `root` is Zoray's, with all that is below it."""

    root: str

    @classmethod
    def made(cls, path: str | Path) -> Proof:
        """Return the proof for a thing that did not exist until this process, or one that it works with, made it."""
        return cls(str(path))

    @classmethod
    def of_job(cls, place: str | Path) -> Proof:
        """Return the proof for the place of this job's run, snapshots or key, whose mark it checked as it began."""
        return cls(str(place))

    @classmethod
    def cached(cls, folder: str | Path) -> Proof:
        """Return the proof for a folder of the cache whose name is a digest that this process has computed."""
        return cls(str(folder))

    @classmethod
    def by_content(cls, path: str | Path, content: bytes | None, is_mark: Callable[[bytes], object]) -> Proof | None:
        """Return the proof for a file, or for the folder that it marks, if its content is what Zoray writes."""
        return cls(str(path)) if content is not None and is_mark(content) else None

    @classmethod
    def by_age(cls, download: Path) -> Proof | None:
        """Return the proof for an unfinished download that nobody writes.

        A lock does not show that: on many shared disks, other machines do not see it.
        """
        with suppress(OSError):
            written = max(path.lstat().st_mtime for path in (download, *download.glob("*")))
            return cls(str(download)) if time.time() - written > ABANDONED_AFTER else None
        return None

    def require(self, path: str | Path) -> None:
        """Raise `Unproven` unless a path or URI is the root, or below it."""
        root = _parts(self.root)
        parts = _parts(str(path))
        if parts[: len(root)] != root or ".." in parts[len(root) :]:
            raise Unproven(f"{path} is not deleted, because it is outside of {self.root}")


def _parts(path: str) -> tuple[str, ...]:
    return Path("/", path.partition("://")[2]).parts if "://" in path else Path(path).parts


def start_of(file: Path) -> bytes | None:
    """Return the first bytes of a local file, for `Proof.by_content`. Return None if it is no regular, readable one."""
    with suppress(OSError):
        if stat.S_ISREG(file.stat().st_mode):
            with file.open("rb") as stream:
                return stream.read(_READ_BYTES)
    return None


def remove_file(path: Path, proof: Proof) -> None:
    """Delete a file or a link, if it exists."""
    proof.require(path)
    path.unlink(missing_ok=True)


def remove_tree(path: Path, proof: Proof, ignore_errors: bool = False) -> None:
    """Delete a folder with all that is in it, or a file, if it exists. No link is followed."""
    proof.require(path)
    with suppress(OSError if ignore_errors else FileNotFoundError):
        if stat.S_ISDIR(path.lstat().st_mode):
            shutil.rmtree(path, ignore_errors)
        else:
            path.unlink()


def remove_empty(folder: Path) -> None:
    """Delete a folder, unless it has anything in it, or cannot be deleted. That loses nothing, and needs no proof."""
    with suppress(OSError):
        folder.rmdir()


@contextmanager
def draft_in(folder: Path, prefix: str = ".new-") -> Iterator[Path]:
    """Yield a new random name for a file, which is deleted at the end unless the block has renamed it."""
    draft = folder / f"{prefix}{secrets.token_hex(8)}"
    try:
        yield draft
    finally:
        draft.unlink(missing_ok=True)


def remove_dead_drafts(parent: Path) -> None:
    """Delete each `temporary_folder` in a folder that a killed process of this machine has left."""
    prefix = _drafts_prefix()
    for name in os.listdir(parent) if os.path.isdir(parent) else ():
        pid = name.removeprefix(prefix).partition("_")[0]
        if name.startswith(prefix) and pid.isdecimal() and not psutil.pid_exists(int(pid)):
            if os.path.isdir(parent / name / _DRAFTS):  # also false for another user's
                shutil.rmtree(parent / name, ignore_errors=True)
            else:
                remove_empty(parent / name)


@contextmanager
def temporary_folder(parent: Path) -> Iterator[Path]:
    """Yield a folder that is deleted at the end of the block, or after a crash, by the next call on this machine."""
    remove_dead_drafts(parent)
    with tempfile.TemporaryDirectory(prefix=f"{_drafts_prefix()}{os.getpid()}_", dir=parent) as outer:
        Path(outer, _DRAFTS).mkdir()
        yield Path(outer, _DRAFTS)


def _drafts_prefix() -> str:
    return f".new-{os.uname().nodename}_"
