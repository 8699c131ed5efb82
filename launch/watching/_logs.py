"""`zoray logs` of a run in a bucket."""

from __future__ import annotations

import time

from zoray._core.runs import RunFolder
from zoray._core.store.base import LOG


def print_log(run: str, follow: bool) -> None:
    """Print a run's log, and with `follow` its further lines until the run ends."""
    folder = RunFolder.find(run)
    position = 0
    while True:
        goes_on = follow and folder.store.owner() is not None  # asked first, so that the last lines are not missed
        for line in folder.store.lines(LOG, position):
            print(line.decode(), end="", flush=True)
            position += len(line)
        if not goes_on:
            return
        time.sleep(1.0)
