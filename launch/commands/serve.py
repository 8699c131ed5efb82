"""The command `zoray serve`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Places,
    Run,
    Runs,
)


def serve(
    run: Run,
    host: Annotated[str, typer.Option(help="Address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(help="Port to listen on; 0: any free one.")] = 8000,
    output_dir: Runs = "runs",
    overrides: Places = None,
) -> None:
    """Serve a run's newest weights through OpenAI's API, also while it trains. Ctrl-C ends only the server."""
    import launch.serving.serve

    launch.serving.serve.serve(run, host, port, output_dir, overrides or [])
