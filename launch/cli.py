"""The command `zoray`. Each command imports what it needs when it runs, so that help comes at once."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from launch.cluster_commands import (
    Address,
    Config,
    Follow,
    Json,
    Overrides,
    Places,
    Run,
    Runs,
    Step,
    WorkingDir,
    add_commands,
    logs,
)
from zoray import __version__
from zoray.errors import ZorayError

_OVERRIDES_LIKE_OPTIONS = {"ignore_unknown_options": True}
"""`--max_steps=50` is then an override, whose error says how to write it."""

app = typer.Typer(
    name="zoray",
    help="Fine-tune language models by exchanging seeds and scalars, on Ray clusters whose machines come and go.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


def main() -> None:
    """Run the command. An error of the user's is a few lines of text, and decides the exit status."""
    try:
        app()
    except ZorayError as error:
        if os.environ.get("ZORAY_DEBUG"):
            raise
        Console(stderr=True, highlight=False, soft_wrap=True).print(f"error: {error}", style="red", markup=False)
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)


def _version(asked: bool) -> None:
    if asked:
        typer.echo(f"zoray {__version__}")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[bool, typer.Option("--version", callback=_version, is_eager=True, help="Print it.")] = False,
    debug: Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")] = False,
) -> None:
    if debug:
        os.environ["ZORAY_DEBUG"] = "1"


def _job_server(address: str | None) -> str | None:
    """The address of a job server; RAY_ADDRESS counts if it is one."""
    default = os.environ.get("RAY_ADDRESS", "")
    return address or (default if default.startswith(("http://", "https://")) else None)


def _on_cluster(address: str | None, output_dir: str, command: str, run: str, *words: str) -> bool:
    """Run a command on the head of a cluster if there is an address; returns whether there is."""
    if server := _job_server(address):
        from launch.remote import run_on_head

        run_on_head(server, command, run, *words, output_dir=output_dir)
    return server is not None


@app.command()
def init(
    example: Annotated[str, typer.Argument(help="chat, classification or reward.")] = "chat",
    to: Annotated[Path, typer.Option(help="Folder to write into.")] = Path(),
) -> None:
    """Write an example to start from: a run file with its data. No file is overwritten."""
    import launch.init

    launch.init.init(example, to)


@app.command(context_settings=_OVERRIDES_LIKE_OPTIONS)
def preview(
    config: Config,
    overrides: Overrides = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object a line, with the tokens.")] = False,
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, help="Rows to show; by default 3, and 10 with --json.")
    ] = None,
) -> None:
    """Show what the model will read, with the trained tokens marked."""
    import launch.preview

    launch.preview.preview(config, overrides or [], as_json, count)


@app.command(context_settings=_OVERRIDES_LIKE_OPTIONS)
def train(
    config: Config,
    overrides: Overrides = None,
    or_resume: Annotated[
        bool, typer.Option("--or-resume", help="Continue the run of this run_name if there is one: safe to repeat.")
    ] = False,
) -> None:
    """Start a run and show it until it ends. Ctrl-C stops it at the last committed step."""
    import launch.repeat
    import launch.train

    if or_resume:
        launch.repeat.train_or_resume(config, overrides or [])
    else:
        launch.train.train(config, overrides or [])


@app.command(context_settings=_OVERRIDES_LIKE_OPTIONS)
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
    import launch.tune

    launch.tune.tune(config, overrides or [], learning_rates, epsilons, steps, as_json)


@app.command()
def resume(
    run: Run,
    overrides: Overrides = None,
    output_dir: Runs = "runs",
    break_lock: Annotated[
        bool, typer.Option("--break-lock", help="Take the run over from a machine that has its lock and is gone.")
    ] = False,
    repair: Annotated[
        bool, typer.Option("--repair", help="If the ledger is damaged, go on from the last step before the damage.")
    ] = False,
    address: Address = None,
    follow: Follow = False,
    working_dir: WorkingDir = None,
) -> None:
    """Continue a run after its last committed step."""
    if server := _job_server(address):
        import launch.submit

        flags = {"--break-lock": break_lock, "--repair": repair}
        words = [*(overrides or []), *(flag for flag, given in flags.items() if given)]
        launch.submit.resume(run, words, server, output_dir, follow, working_dir)
        return
    import launch.train

    launch.train.resume(run, overrides or [], output_dir, break_lock, repair)


@app.command("list")
def listing(as_json: Json = False, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show all runs."""
    if server := _job_server(address):
        import launch.remote

        launch.remote.listing(server, as_json, output_dir)
        return
    import launch.status

    launch.status.listing(as_json, output_dir)


@app.command()
def status(run: Run, as_json: Json = False, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show where a run is, or what came of it."""
    if not _on_cluster(address, output_dir, "status", run, *(["--json"] if as_json else [])):
        import launch.status

        launch.status.show(run, as_json, output_dir)


@app.command()
def watch(run: Run, output_dir: Runs = "runs", address: Address = None) -> None:
    """Show a run live until it ends. Ctrl-C ends only this command."""
    if server := _job_server(address):
        logs(run, server, follow=True)
        return
    import launch.status

    launch.status.watch(run, output_dir)


@app.command()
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
    if not _on_cluster(address, output_dir, "scale", run, str(replicas), *words):
        import launch.status

        launch.status.scale(run, replicas, output_dir, memory)


@app.command()
def stop(run: Run, output_dir: Runs = "runs", address: Address = None) -> None:
    """Stop a run at its last committed step. `zoray resume` continues it."""
    if not _on_cluster(address, output_dir, "stop", run):
        import launch.status

        launch.status.stop(run, output_dir)


@app.command("eval")
def evaluate(
    run: Run, step: Step = None, as_json: Json = False, output_dir: Runs = "runs", overrides: Places = None
) -> None:
    """Evaluate a run's weights on all of its held-out data, in this process."""
    import launch.evaluate

    launch.evaluate.evaluate(run, step, as_json, output_dir, overrides or [])


@app.command()
def answers(
    run: Run,
    count: Annotated[int, typer.Option("--count", "-n", help="How many to show.")] = 3,
    output_dir: Runs = "runs",
    overrides: Places = None,
) -> None:
    """Show answers to held-out examples that training has changed."""
    import launch.answers

    launch.answers.show_answers(run, count, output_dir, overrides or [])


@app.command()
def export(
    run: Run,
    to: Annotated[str, typer.Option(help="Folder to make; also s3://bucket/name, gs://bucket/name.")],
    step: Step = None,
    adapter: Annotated[bool, typer.Option("--adapter", help="Write the LoRA adapter alone, not merged.")] = False,
    output_dir: Runs = "runs",
    overrides: Places = None,
) -> None:
    """Write a run's model as a Hugging Face folder for `from_pretrained`."""
    import launch.export

    launch.export.export(run, to, step, adapter, output_dir, overrides or [])


@app.command()
def serve(
    run: Run,
    host: Annotated[str, typer.Option(help="Address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(help="Port to listen on; 0: any free one.")] = 8000,
    output_dir: Runs = "runs",
    overrides: Places = None,
) -> None:
    """Serve a run's newest weights through OpenAI's API, also while it trains. Ctrl-C ends only the server."""
    import launch.serve

    launch.serve.serve(run, host, port, output_dir, overrides or [])


@app.command()
def verify(run: Run, output_dir: Runs = "runs", overrides: Places = None) -> None:
    """Check the ledger's hashes, then replay it from the base model to every recorded digest."""
    import launch.verify

    launch.verify.verify(run, output_dir, overrides or [])


@app.command()
def migrate(
    run: Run,
    overrides: Places = None,
    to: Annotated[str | None, typer.Option(help="Folder of the new run; by default RUN-migrated, beside it.")] = None,
    output_dir: Runs = "runs",
) -> None:
    """Convert a run from before release 0.2.0 into a new run. The original is not changed."""
    import launch.migrate

    launch.migrate.migrate(run, to, output_dir, overrides or [])


@app.command()
def log(
    run: Run,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object a line, with all coefficients.")] = False,
    parquet: Annotated[Path | None, typer.Option(help="Write a Parquet file.")] = None,
    last: Annotated[int | None, typer.Option(min=1, help="Only the last so many steps.")] = None,
    output_dir: Runs = "runs",
) -> None:
    """Show the steps in a run's ledger."""
    import launch.log

    launch.log.log(run, as_json, parquet, last, output_dir)


@app.command()
def plot(
    run: Run,
    to: Annotated[Path | None, typer.Option(help="The PNG; by default plot.png in the run's folder.")] = None,
    output_dir: Runs = "runs",
) -> None:
    """Draw loss, evaluations, gradient size and step time."""
    import launch.plot

    launch.plot.plot(run, to, output_dir)


@app.command()
def monitor(
    output_dir: Runs = "runs",
    port: Annotated[int, typer.Option(help="Port of Prometheus, on this machine only.")] = 9090,
    grafana_port: Annotated[int, typer.Option("--grafana-port", help="Port of Grafana, on this machine only.")] = 3000,
    interval: Annotated[float, typer.Option(min=0.1, max=300, help="Seconds between two scrapes.")] = 5.0,
) -> None:
    """Start Prometheus, and Grafana if it is installed, for the runs of this machine. Ctrl-C ends them."""
    import launch.monitor

    launch.monitor.monitor(output_dir, port, grafana_port, interval)


@app.command(context_settings=_OVERRIDES_LIKE_OPTIONS)
def plan(
    config: Config,
    overrides: Overrides = None,
    device_memory: Annotated[str | None, typer.Option(help="Memory of one GPU, as 80GiB; by default as here.")] = None,
    host_memory: Annotated[
        str | None, typer.Option(help="Memory of one machine, as 256GiB; by default what is free here.")
    ] = None,
    devices_per_machine: Annotated[
        int | None, typer.Option(min=0, help="GPUs of one machine; by default as many as here.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Say what a run will need, and what would fit, before anything is loaded. Exit status 7 if it does not fit."""
    import launch.plan

    launch.plan.plan(config, overrides or [], device_memory, host_memory, devices_per_machine, as_json)


@app.command(context_settings=_OVERRIDES_LIKE_OPTIONS)
def doctor(
    config: Annotated[str | None, typer.Argument(help="The run's YAML file; by default a tiny sample model.")] = None,
    overrides: Overrides = None,
    address: Address = None,
) -> None:
    """Check that this machine or a cluster can run a configuration. Exit status 7 if a check fails."""
    import launch.doctor.command

    launch.doctor.command.doctor(config, overrides or [], _job_server(address))


add_commands(app)


if __name__ == "__main__":
    main()
