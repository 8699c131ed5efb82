"""The commands that show runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from launch.commands.options import (
    Address,
    Json,
    Run,
    Runs,
    as_words,
    job_server,
    on_cluster,
    read_on_cluster,
)


def listing(
    as_json: Json = False,
    output_dir: Runs = "runs",
    address: Address = None,
    runs: Annotated[list[str] | None, typer.Argument(help="Runs to compare; by default all are listed.")] = None,
) -> None:
    """Show all runs, or compare some: their scores, and the keys in which they differ."""
    if runs:
        if not read_on_cluster(job_server(address), output_dir, "list", runs, as_words(json=as_json)):
            from launch.watching import status

            status.compare(runs, as_json, output_dir)
        return
    if server := job_server(address):
        from launch.jobs import remote

        remote.listing(server, as_json, output_dir)
        return
    from launch.watching import status

    status.listing(as_json, output_dir)


def status(run: Run, as_json: Json = False, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show where a run is, or what came of it."""
    if not on_cluster(address, output_dir, "status", run, *(["--json"] if as_json else [])):
        from launch.watching import status

        status.show(run, as_json, output_dir)


def watch(run: Run, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show a run live until it ends. Ctrl-C ends only this command."""
    if server := job_server(address):
        from launch.jobs import remote

        remote.watch(run, server, output_dir)
        return
    from launch.watching import status

    status.watch(run, output_dir)


def ledger(
    run: Run,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object a line, with all coefficients.")] = False,
    parquet: Annotated[Path | None, typer.Option(help="Write a Parquet file.")] = None,
    last: Annotated[int | None, typer.Option(min=1, help="Number of steps to show, from the end.")] = None,
    output_dir: Runs = "runs",
    schedule: Annotated[
        bool, typer.Option("--schedule", help="Only the schedule of batch sizes that gives the same weights again.")
    ] = False,
    address: Address = None,
    trust: Annotated[
        bool, typer.Option("--trust", help="With --schedule: import the run's own optimizer, loss or task class.")
    ] = False,
) -> None:
    """Show the steps in a run's ledger."""
    words = as_words(json=as_json, last=last, schedule=schedule, trust=trust)
    if read_on_cluster(address, output_dir, "ledger", [run], words, ("--parquet", parquet) if parquet else None):
        return
    from launch.watching import log

    log.log(run, as_json, parquet, last, output_dir, schedule, trust)


def plot(
    run: Run,
    to: Annotated[
        Path | None,
        typer.Option(
            help="A PNG, or FILE.html for the page. By default plot.png: in the run's folder, or here for several."
        ),
    ] = None,
    output_dir: Runs = "runs",
    address: Address = None,
    others: Annotated[list[str] | None, typer.Argument(help="Further runs to compare it with.")] = None,
) -> None:
    """Draw loss, evaluations, gradient size and step time. Of several runs, also name the keys that differ."""
    others = others or []
    fetched = to or ("plot.png" if others else f"{Path(run).name}.png")
    if read_on_cluster(address, output_dir, "plot", [run, *others], result=("--to", fetched)):
        return
    from launch.watching import plot

    plot.plot(run, to, output_dir, others)


def monitor(
    output_dir: Runs = "runs",
    port: Annotated[int, typer.Option(help="Port of Prometheus, on this machine only.")] = 9090,
    grafana_port: Annotated[int, typer.Option("--grafana-port", help="Port of Grafana, on this machine only.")] = 3000,
    interval: Annotated[float, typer.Option(min=0.1, max=300, help="Seconds between two scrapes.")] = 5.0,
    page_port: Annotated[
        int, typer.Option(min=0, max=65535, help="Port of the pages, on this machine only; 0 for any free one.")
    ] = 0,
    address: Address = None,
) -> None:
    """Serve the pages of all runs, and start Prometheus and Grafana if they are installed. Ctrl-C ends them."""
    from launch.watching import monitor

    monitor.monitor(output_dir, port, grafana_port, interval, page_port, address)
