"""Lends files of this machine to Ray's workers on others. It imports little, because its actor lives on the head."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster.remote import remote_class

_PIECE_BYTES = 16 << 20


class Lent(NamedTuple):
    """Files below a folder: by its relative name, each one's size and the time of its last change."""

    root: Path
    files: dict[str, tuple[int, int]]

    @staticmethod
    def of(root: Path, files: Iterable[Path]) -> Lent:
        """Describe files as they are now."""
        return Lent(root, {str(file.relative_to(root)): _version(file) for file in sorted(files)})

    @property
    def is_here(self) -> bool:
        """Return whether this machine has the same files, as it does on a shared volume."""
        with suppress(OSError):
            return all(_version(self.root / name) == version for name, version in self.files.items())
        return False


def _version(file: Path) -> tuple[int, int]:
    status = file.stat()
    return status.st_size, status.st_mtime_ns


class _AtWork(NamedTuple):
    """A borrower with a task, and when it was last heard of and has last made progress."""

    actor: Any
    seen: float
    advanced: float


class _Lender:
    """Reads the lent files, and no others. It outlives the borrowers, and so can tell how they fare."""

    def __init__(self, paths: Collection[str]) -> None:
        self._paths = paths
        self._last_seen = time.monotonic()
        self._attempts = Counter[int]()
        self._at_work: dict[str, _AtWork] = {}

    def count_attempt(self, task: int) -> int:
        """Return how many borrowers have begun a task, with the caller."""
        self._attempts[task] += 1
        return self._attempts[task]

    def note_borrower(self, name: str = "", actor: Any = None, has_advanced: bool = True) -> None:
        """Note that a process which may want the files is alive. While it has a task, it gives its own handle."""
        now = self._last_seen = time.monotonic()
        known = self._at_work.pop(name, None)
        if actor is not None:
            self._at_work[name] = _AtWork(actor, now, now if has_advanced or not known else known.advanced)

    def take_stalled(self, silent: float, stuck: float) -> dict[str, Any]:
        """Return by name, and forget, the actors at work that have been silent or without progress for such seconds."""
        now = time.monotonic()
        names = [name for name, own in self._at_work.items() if now - own.seen > silent or now - own.advanced > stuck]
        return {name: self._at_work.pop(name).actor for name in names}

    def seconds_alone(self) -> float:
        """Return the time since the last `note_borrower`, or since the start."""
        return time.monotonic() - self._last_seen

    def read(self, path: str, offset: int, size: int) -> bytes:
        """Return at most `size` bytes of a file."""
        if path not in self._paths:
            raise PermissionError(f"{path} is not lent")
        with open(path, "rb") as file:
            return os.pread(file.fileno(), size, offset)


def start_lender(lent: Iterable[Lent]) -> Any:
    """Start the actor from which `pieces` reads. It ends with its last handle."""
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    paths = {str(root / name) for root, files in lent for name in files}
    options = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": 3, "scheduling_strategy": here}
    return remote_class(_Lender).options(**options).remote(paths)


def pieces(lender: Any, path: Path, start: int, stop: int) -> Iterator[bytes]:
    """Yield the bytes of a lent file between two offsets.

    Raises:
        OSError: It cannot be read, or has become shorter.
    """
    while start < stop:
        piece: bytes = ray.get(lender.read.remote(str(path), start, min(_PIECE_BYTES, stop - start)))
        if not piece:
            raise OSError(f"{path} has changed on the head")
        start += len(piece)
        yield piece
