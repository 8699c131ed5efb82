"""The command `zoray status`."""

from __future__ import annotations

from launch.commands._address import on_cluster
from launch.commands._options import (
    Address,
    Json,
    Run,
    Runs,
)


def status(run: Run, as_json: Json = False, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show where a run is, or what came of it."""
    if not on_cluster(address, output_dir, "status", run, *(["--json"] if as_json else [])):
        import launch.watching.status

        launch.watching.status.show(run, as_json, output_dir)
