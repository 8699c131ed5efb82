"""How far the readers have come in a data set, for lines of progress."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar

from zoray.system.files import File

_position = ContextVar("position", default=("", 0))


def note_position(path: str, offset: int) -> None:
    """Record the byte of a file up to which this thread has read. In a compressed file, it is a compressed byte."""
    _position.set((path, offset))


def share_read(files: Sequence[File]) -> float | None:
    """Return the share of these files that was read, or None if their reader does not tell, as that of workbooks."""
    path, offset = _position.get()
    before = 0
    for file in files:
        if file.path == path:
            return (before + offset) / max(1, sum(other.size for other in files))
        before += file.size
    return None
