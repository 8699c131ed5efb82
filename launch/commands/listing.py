"""The command `zoray list`."""

from __future__ import annotations

from launch.commands._address import job_server
from launch.commands._options import (
    Address,
    Json,
    Runs,
)


def listing(as_json: Json = False, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show all runs."""
    if server := job_server(address):
        import launch.jobs.remote

        launch.jobs.remote.listing(server, as_json, output_dir)
        return
    import launch.watching.status

    launch.watching.status.listing(as_json, output_dir)
