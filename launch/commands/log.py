"""The command `zoray log`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from launch.commands._options import (
    Run,
    Runs,
)


def log(
    run: Run,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object a line, with all coefficients.")] = False,
    parquet: Annotated[Path | None, typer.Option(help="Write a Parquet file.")] = None,
    last: Annotated[int | None, typer.Option(min=1, help="Only the last so many steps.")] = None,
    output_dir: Runs = "runs",
) -> None:
    """Show the steps in a run's ledger."""
    import launch.watching.log

    launch.watching.log.log(run, as_json, parquet, last, output_dir)
