"""The command `zoray train`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Config,
    Overrides,
)


def train(
    config: Config,
    overrides: Overrides = None,
    or_resume: Annotated[
        bool, typer.Option("--or-resume", help="Continue the run of this run_name if there is one: safe to repeat.")
    ] = False,
) -> None:
    """Start a run and show it until it ends. Ctrl-C stops it at the last committed step."""
    import launch.training.repeat
    import launch.training.train
    from launch.runtime._scheduled import warn_if_unscheduled

    if or_resume:
        launch.training.repeat.train_or_resume(config, overrides or [])
    else:
        warn_if_unscheduled()
        launch.training.train.train(config, overrides or [])
