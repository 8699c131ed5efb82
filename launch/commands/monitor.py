"""The command `zoray monitor`."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands._options import (
    Runs,
)


def monitor(
    output_dir: Runs = "runs",
    port: Annotated[int, typer.Option(help="Port of Prometheus, on this machine only.")] = 9090,
    grafana_port: Annotated[int, typer.Option("--grafana-port", help="Port of Grafana, on this machine only.")] = 3000,
    interval: Annotated[float, typer.Option(min=0.1, max=300, help="Seconds between two scrapes.")] = 5.0,
) -> None:
    """Start Prometheus, and Grafana if it is installed, for the runs of this machine. Ctrl-C ends them."""
    import launch.watching.monitor

    launch.watching.monitor.monitor(output_dir, port, grafana_port, interval)
