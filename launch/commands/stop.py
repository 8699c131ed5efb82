"""The command `zoray stop`."""

from __future__ import annotations

from launch.commands._address import on_cluster
from launch.commands._options import (
    Address,
    Run,
    Runs,
)


def stop(run: Run, output_dir: Runs = "runs", address: Address = None) -> None:
    """Stop a run at its last committed step. `zoray resume` continues it."""
    if not on_cluster(address, output_dir, "stop", run):
        import launch.watching.status

        launch.watching.status.stop(run, output_dir)
