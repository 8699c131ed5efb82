"""The command `zoray logs`."""

from __future__ import annotations

from launch.commands._options import (
    Address,
    Follow,
    Run,
)


def logs(run: Run, address: Address = None, follow: Follow = False) -> None:
    """Show what a submitted run prints."""
    import launch.jobs.remote

    launch.jobs.remote.logs(run, address, follow)
