"""The command `zoray scale`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._address import on_cluster
from launch.commands._options import (
    Address,
    Run,
    Runs,
)


def scale(
    run: Run,
    replicas: Annotated[int, typer.Argument(help="How many replicas there should be.")],
    memory: Annotated[
        str | None, typer.Option(help="Section `memory` of replicas started from now on: '{kind: zero3, shards: 2}'.")
    ] = None,
    output_dir: Runs = "runs",
    address: Address = None,
) -> None:
    """Change the number of replicas while a run goes on. Its result stays the same."""
    words = ["--memory", memory] if memory else []
    if not on_cluster(address, output_dir, "scale", run, str(replicas), *words):
        import launch.watching.status

        launch.watching.status.scale(run, replicas, output_dir, memory)
