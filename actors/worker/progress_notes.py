"""Lines of progress from a loading replica, which cannot reply meanwhile. They go through Ray's key-value store."""

from __future__ import annotations

import logging
from typing import Any

import ray
from ray.experimental import internal_kv


class ProgressNotes(logging.Handler):
    """Keeps the latest line that this actor has logged, for `take_progress_note`."""

    def emit(self, record: logging.LogRecord) -> None:
        """Replace the line."""
        key = _progress_key(str(ray.get_runtime_context().get_actor_id()))
        internal_kv._internal_kv_put(key, record.getMessage())


def take_progress_note(actor: Any) -> str | None:
    """Return what a process has said of its progress since the last call."""
    key = _progress_key(actor._actor_id.hex())
    note: bytes | None = internal_kv._internal_kv_get(key)
    if note is None:
        return None
    internal_kv._internal_kv_del(key)
    return note.decode()


def _progress_key(actor_id: str) -> str:
    return f"zoray/progress/{actor_id}"
