"""The command `zoray plot`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from launch.commands._options import (
    Run,
    Runs,
)


def plot(
    run: Run,
    to: Annotated[Path | None, typer.Option(help="The PNG; by default plot.png in the run's folder.")] = None,
    output_dir: Runs = "runs",
) -> None:
    """Draw loss, evaluations, gradient size and step time."""
    import launch.watching.plot

    launch.watching.plot.plot(run, to, output_dir)
