"""The command `zoray preview`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Config,
    Overrides,
)


def preview(
    config: Config,
    overrides: Overrides = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object a line, with the tokens.")] = False,
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, help="Rows to show; by default 3, and 10 with --json.")
    ] = None,
) -> None:
    """Show what the model will read, with the trained tokens marked."""
    import launch.preparing.preview

    launch.preparing.preview.preview(config, overrides or [], as_json, count)
