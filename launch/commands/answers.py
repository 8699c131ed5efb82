"""The command `zoray answers`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Places,
    Run,
    Runs,
)


def answers(
    run: Run,
    count: Annotated[int, typer.Option("--count", "-n", help="How many to show.")] = 3,
    output_dir: Runs = "runs",
    overrides: Places = None,
) -> None:
    """Show answers to held-out examples that training has changed."""
    import launch.results.answers

    launch.results.answers.show_answers(run, count, output_dir, overrides or [])
