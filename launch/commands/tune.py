"""The command `zoray tune`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Config,
    Json,
    Overrides,
)


def tune(
    config: Config,
    overrides: Overrides = None,
    learning_rates: Annotated[
        str | None, typer.Option(help="Values to try, as in 0.03,0.1; by default six around a first guess.")
    ] = None,
    epsilons: Annotated[str | None, typer.Option(help="Values to try; by default the configuration's.")] = None,
    steps: Annotated[
        int | None,
        typer.Option(min=1, help="Steps of the longest trials; by default a tenth of max_steps, at least 40."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Find the best learning rate by short runs. The same command continues an interrupted search."""
    import launch.training.tune

    launch.training.tune.tune(config, overrides or [], learning_rates, epsilons, steps, as_json)
