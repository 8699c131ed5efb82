"""When a run goes on under another lead."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from zoray.errors import LedgerError
from zoray.run.folder import RunFolder


def hand_on(folder: RunFolder) -> None:
    """Note that a run has stopped only because its lead has to go, so that a guest takes over. It needs the lock."""
    with suppress(OSError, LedgerError):
        folder.write_state({**folder.read_state(), "goes_on": True})
        folder.store.flush()


def has_ended(state: Mapping[str, Any]) -> bool:
    """Return whether a run's state is an end that guests follow."""
    return state.get("state") not in (None, "starting", "running") and not state.get("goes_on")
