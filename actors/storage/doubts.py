"""The table `checks` of a run: its `Doubts`, so that they outlive a job that is killed.

A row has a `step` and what has changed. In `unchecked` it has only the devices that have, and null clears one.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import asdict

from pydantic import TypeAdapter

from actors.protocol.doubts import Doubts
from zoray.run.folder import RunFolder

_DOUBTS = TypeAdapter(Doubts)


class DoubtsTable:
    """The table during one coordinator's term."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._stored = Doubts()

    def read(self) -> Doubts:
        """Return what earlier coordinators have left. Call it with the run's lock."""
        self._folder.forget("checks", after=sys.maxsize)  # a row that a crash has cut short would spoil the next
        for row in self._folder.scan("checks"):
            with suppress(ValueError, TypeError):  # a damaged row
                changed = self._stored.unchecked | row.get("unchecked", {})
                unchecked = {device: since for device, since in changed.items() if since is not None}
                self._stored = _DOUBTS.validate_python(asdict(self._stored) | row | {"unchecked": unchecked})
        return self._stored

    def update(self, step: int, doubts: Doubts) -> None:
        """Record the doubts that there are now, if they have changed."""
        if doubts == self._stored:
            return
        before = self._stored.unchecked
        row = {key: value for key, value in asdict(doubts).items() if value != getattr(self._stored, key)}
        if "unchecked" in row:
            now = dict.fromkeys(before) | doubts.unchecked
            row["unchecked"] = {device: now[device] for device in sorted(now) if now[device] != before.get(device)}
        self._folder.append("checks", {"step": step, **row})
        self._stored = doubts
