"""The command `zoray plan`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Config,
    Json,
    Overrides,
)


def plan(
    config: Config,
    overrides: Overrides = None,
    device_memory: Annotated[str | None, typer.Option(help="Memory of one GPU, as 80GiB; by default as here.")] = None,
    host_memory: Annotated[
        str | None, typer.Option(help="Memory of one machine, as 256GiB; by default what is free here.")
    ] = None,
    devices_per_machine: Annotated[
        int | None, typer.Option(min=0, help="GPUs of one machine; by default as many as here.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Say what a run will need, and what would fit, before anything is loaded. Exit status 7 if it does not fit."""
    import launch.preparing.plan

    launch.preparing.plan.plan(config, overrides or [], device_memory, host_memory, devices_per_machine, as_json)
