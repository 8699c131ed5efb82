"""The command `zoray watch`."""

from __future__ import annotations

from launch.commands._address import job_server
from launch.commands._options import (
    Address,
    Run,
    Runs,
)


def watch(run: Run, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show a run live until it ends. Ctrl-C ends only this command."""
    if server := job_server(address):
        import launch.jobs.remote

        launch.jobs.remote.logs(run, server, follow=True)
        return
    import launch.watching.status

    launch.watching.status.watch(run, output_dir)
