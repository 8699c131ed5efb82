"""The command `zoray resume`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._address import job_server
from launch.commands._options import (
    Address,
    Follow,
    Overrides,
    Run,
    Runs,
    WorkingDir,
)


def resume(
    run: Run,
    overrides: Overrides = None,
    output_dir: Runs = "runs",
    break_lock: Annotated[
        bool, typer.Option("--break-lock", help="Take the run over from a machine that has its lock and is gone.")
    ] = False,
    repair: Annotated[
        bool, typer.Option("--repair", help="If the ledger is damaged, go on from the last step before the damage.")
    ] = False,
    address: Address = None,
    follow: Follow = False,
    working_dir: WorkingDir = None,
) -> None:
    """Continue a run after its last committed step."""
    if server := job_server(address):
        import launch.jobs.submit

        flags = {"--break-lock": break_lock, "--repair": repair}
        words = [*(overrides or []), *(flag for flag, given in flags.items() if given)]
        launch.jobs.submit.resume(run, words, server, output_dir, follow, working_dir)
        return
    import launch.training.train
    from launch.runtime._scheduled import warn_if_unscheduled

    warn_if_unscheduled()
    launch.training.train.resume(run, overrides or [], output_dir, break_lock, repair)
