"""The command `zoray migrate`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Places,
    Run,
    Runs,
)


def migrate(
    run: Run,
    overrides: Places = None,
    to: Annotated[str | None, typer.Option(help="Folder of the new run; by default RUN-migrated, beside it.")] = None,
    output_dir: Runs = "runs",
) -> None:
    """Convert a run from before release 0.2.0 into a new run. The original is not changed."""
    import launch.compat.migrate

    launch.compat.migrate.migrate(run, to, output_dir, overrides or [])
