"""The command `zoray submit`."""

from __future__ import annotations

from launch.commands._options import (
    Address,
    Config,
    Follow,
    Overrides,
    WorkingDir,
)


def submit(
    config: Config,
    overrides: Overrides = None,
    address: Address = None,
    follow: Follow = False,
    working_dir: WorkingDir = None,
) -> None:
    """Start a run on a cluster, from any machine. Ctrl-C ends this command, not the run."""
    import launch.jobs.submit

    launch.jobs.submit.submit(config, overrides or [], address, follow, working_dir)
