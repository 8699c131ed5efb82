"""The commands that prepare a run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from launch.commands.options import (
    Address,
    Config,
    Env,
    Json,
    Overrides,
    RuntimeEnv,
    WorkingDir,
    as_words,
    job_server,
    refuse_without_address,
)


def init(
    example: Annotated[str, typer.Argument(help="chat, classification, reward, agent, spsa or zero3.")] = "chat",
    to: Annotated[Path, typer.Option(help="Folder to write into.")] = Path(),
    source: Annotated[
        Path | None,
        typer.Option("--from", help="A run file of TRL, Axolotl or LLaMA-Factory to convert, in place of an example."),
    ] = None,
) -> None:
    """Write an example run file with its data, or convert another trainer's. No file is overwritten."""
    from launch.preparing import init

    init.init(example, to, source)


def preview(
    config: Config,
    overrides: Overrides = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object a line, with the tokens.")] = False,
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, help="Rows to show; by default 3, and 10 with --json.")
    ] = None,
) -> None:
    """Show what the model will read, with the trained tokens marked."""
    from launch.preparing import preview

    preview.preview(config, overrides or [], as_json, count)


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
    from launch.preparing import plan

    plan.plan(config, overrides or [], device_memory, host_memory, devices_per_machine, as_json)


def doctor(
    config: Annotated[str | None, typer.Argument(help="The run's YAML file; by default a tiny sample model.")] = None,
    overrides: Overrides = None,
    address: Address = None,
) -> None:
    """Check that this machine or a cluster can run a configuration. Exit status 7 if a check fails."""
    from launch.doctor import command

    command.doctor(config, overrides or [], job_server(address))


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
    # No variable gives a default: scripts that set one for `submit` expect their search to run on this machine.
    address: Annotated[
        str | None, typer.Option(help="Ray's dashboard, as HEAD:8265, to search on that cluster. It has no default.")
    ] = None,
    working_dir: WorkingDir = None,
    env: Env = None,
    runtime_env: RuntimeEnv = None,
) -> None:
    """Find the best learning rate by short runs. The same command continues an interrupted search.

    A rate belongs to its method. So with --json, pass all keys of `best` on to `zoray train`.
    """
    if learning_rates:
        from launch.terminal.console import hide_default_of

        hide_default_of("learning_rate")
    if address:
        from launch.jobs import environment
        from launch.training import tune_on_cluster

        words = as_words(learning_rates=learning_rates, epsilons=epsilons, steps=steps, json=as_json)
        given = environment.given(env or (), runtime_env)
        tune_on_cluster.tune(config, overrides or [], words, address, working_dir, given)
        return
    refuse_without_address({"--working-dir": working_dir, "--env": env, "--runtime-env": runtime_env})
    from launch.training import tune

    tune.tune(config, overrides or [], learning_rates, epsilons, steps, as_json)


def keygen(
    place: Annotated[str, typer.Argument(help="A new folder, or a prefix in a bucket.")],
    site: Annotated[
        list[str] | None, typer.Option(help="The only site that may use the key. Repeat it to make a key for each.")
    ] = None,
    epsilon: Annotated[float | None, typer.Option(help="The largest budget that a run file may ask for.")] = None,
    delta: Annotated[float | None, typer.Option(help="The largest delta. Default with --epsilon: 1e-5.")] = None,
) -> None:
    """Make the secret key of a private run. Its folder also counts the budget that is spent."""
    from launch.policy import private

    private.keygen(place, site or [], epsilon, delta)
