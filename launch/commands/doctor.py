"""The command `zoray doctor`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._address import job_server
from launch.commands._options import (
    Address,
    Overrides,
)


def doctor(
    config: Annotated[str | None, typer.Argument(help="The run's YAML file; by default a tiny sample model.")] = None,
    overrides: Overrides = None,
    address: Address = None,
) -> None:
    """Check that this machine or a cluster can run a configuration. Exit status 7 if a check fails."""
    import launch.doctor.command

    launch.doctor.command.doctor(config, overrides or [], job_server(address))
