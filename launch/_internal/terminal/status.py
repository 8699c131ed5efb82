"""Prints the status of a run in progress, whether it comes from its coordinator or from Ray's dashboard."""

from __future__ import annotations

from actors._internal.reporting.status import RunStatus
from launch._internal.stored.summary import to_json
from launch._internal.terminal.console import plain_console
from launch._internal.terminal.view import view


def show_status(status: RunStatus, as_json: bool) -> None:
    """Print where a run is, and what its replicas do."""
    if as_json:
        print(to_json(status))
    else:
        console = plain_console()
        console.print(view(status, console.width))


def show_starting(run: str, as_json: bool) -> None:
    """Print the status of a run that has no coordinator yet."""
    print(to_json({"run": run, "state": "starting"}) if as_json else f"{run}: starting")
