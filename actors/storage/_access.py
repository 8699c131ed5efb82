"""Forwards to a run's store."""

from typing import Any

from zoray._core.runs import RunFolder


def lock_of(folder: RunFolder) -> Any:
    return folder.store.lock()


def owner_of(folder: RunFolder) -> Any:
    return folder.store.owner()


def off_loop(folder: RunFolder, *call: Any) -> Any:
    return folder.store.off_loop(*call)
