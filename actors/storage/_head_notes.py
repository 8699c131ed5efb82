"""The notes of a job in Ray's head, for processes that share no folder."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from ray.exceptions import RayError
from ray.experimental import internal_kv

from zoray._core.store.lock import JobNotes

_TIMEOUT = 5.0


class HeadNotes(JobNotes):
    """Drops notes and finds none while the head does not reply. A job does not outlive its head anyway."""

    def get(self, key: str) -> bytes | None:
        note: bytes | None = _ask_head("internal_kv_get", key)
        return note

    def put(self, key: str, note: bytes) -> None:
        _ask_head("internal_kv_put", key, note, True)

    def delete(self, key: str) -> None:
        _ask_head("internal_kv_del", key, False)


def _ask_head(method: str, key: str, *arguments: object) -> Any:
    head = internal_kv.internal_kv_get_gcs_client()  # type: ignore[no-untyped-call]
    with suppress(RayError):
        if head is not None:
            return getattr(head, method)(f"zoray/{key}".encode(), *arguments, namespace=None, timeout=_TIMEOUT)
    return None
