"""The commands that start, join, change and stop a run."""

from __future__ import annotations

from typing import Annotated

import typer

from launch.commands.options import (
    Address,
    Config,
    Env,
    Follow,
    Overrides,
    Run,
    Runs,
    RuntimeEnv,
    WorkingDir,
    as_words,
    job_server,
    on_cluster,
    refuse_without_address,
    require_one_run,
)
from zoray.errors import ConfigError


def train(
    config: Config,
    overrides: Overrides = None,
    or_resume: Annotated[
        bool, typer.Option("--or-resume", help="Continue the run of this run_name if there is one: safe to repeat.")
    ] = False,
    or_join: Annotated[
        bool, typer.Option("--or-join", help="As --or-resume, but work as a guest while another job has the run.")
    ] = False,
) -> None:
    """Start a run and show it until it ends. Ctrl-C stops it at the last committed step."""
    from launch.runtime.cluster import importing_ahead

    if any(word.partition("=")[0] == "--address" for word in overrides or ()):
        advice = "start a run on a cluster with `zoray submit`, which takes the same arguments"
        raise ConfigError("`zoray train` does not go through Ray's dashboard.", where="--address", advice=advice)
    with importing_ahead():  # beside this command's own imports
        from actors.coordinator.supervision.kubernetes_job import warn_if_unscheduled
        from launch.training import repeat, train

        if or_join:
            from launch.training.alike import train_or_join

            train_or_join(config, overrides or [])
        elif or_resume:
            repeat.train_or_resume(config, overrides or [])
        else:
            warn_if_unscheduled()
            train.train(config, overrides or [])


def join(
    run: Run,
    overrides: Annotated[
        list[str] | None,
        typer.Argument(metavar="[KEY=VALUE]...", help="What differs on this machine: model=DIR gpus_per_replica=0.5."),
    ] = None,
    replicas: Annotated[
        int | None, typer.Option(min=1, help="Number of replicas; by default one for each GPU, or one on CPUs.")
    ] = None,
    memory: Annotated[
        str | None, typer.Option(help="Section `memory` of this guest's replicas: '{kind: zero3, shards: 2}'.")
    ] = None,
    name: Annotated[
        str | None, typer.Option(help="Name of the guest and of its prefix; by default the host's.")
    ] = None,
    lead: Annotated[
        bool, typer.Option(help="Take over if the lead is lost. With --no-lead, it writes only below its own prefix.")
    ] = True,
    trust: Annotated[bool, typer.Option("--trust", help="Run the code that the run names, as it was shown.")] = False,
    pin: Annotated[str | None, typer.Option(help="Run the run's code if it has this pin, and no other.")] = None,
    site: Annotated[str | None, typer.Option(help="A site's own file, with its data, key and epsilon.")] = None,
    output_dir: Runs = "runs",
) -> None:
    """Work for a run from any machine that reaches its bucket or folder. Ctrl-C leaves after the pass."""
    from launch.joining.site_file import read_site
    from launch.joining.terms import Offer, guest_name
    from launch.training import join as guest

    options = {"replicas": replicas, "memory": memory}
    words = [*(overrides or []), *(f"{key}={value}" for key, value in options.items() if value is not None)]
    own_site = None if site is None else read_site(site)
    guest.join(run, output_dir, Offer(words, guest_name(name, own_site), own_site, trust, pin, may_lead=lead))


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
    env: Env = None,
    runtime_env: RuntimeEnv = None,
) -> None:
    """Continue a run after its last committed step."""
    if repair:
        require_one_run(run, output_dir, address, follows_ray_address=True)
    if server := job_server(address):
        from launch.jobs import environment, submit
        from zoray.run_file.no_secrets import refuse_secrets

        refuse_secrets(overrides, "the command line")  # Ray keeps a job's command
        words = as_words(overrides, break_lock=break_lock, repair=repair)
        submit.resume(run, words, server, output_dir, follow, working_dir, environment.given(env or (), runtime_env))
        return
    refuse_without_address({"--env": env, "--runtime-env": runtime_env})
    from launch.runtime.cluster import importing_ahead

    with importing_ahead():  # beside this command's own imports
        from actors.coordinator.supervision.kubernetes_job import warn_if_unscheduled
        from launch.jobs.in_job import report_copied_code
        from launch.training import train

        warn_if_unscheduled()
        report_copied_code(run, overrides or [], output_dir)
        train.resume(run, overrides or [], output_dir, break_lock, repair)


def scale(
    run: Run,
    replicas: Annotated[
        int | None, typer.Argument(help="How many replicas there should be. Optional with `--exclude` or `--admit`.")
    ] = None,
    memory: Annotated[
        str | None, typer.Option(help="Section `memory` of replicas started from now on: '{kind: zero3, shards: 2}'.")
    ] = None,
    output_dir: Runs = "runs",
    address: Address = None,
    grow: Annotated[
        bool | None,
        typer.Option(
            "--grow/--no-grow",
            help="Whether the batch follows the replicas from now on, so that all have work. By default as before.",
        ),
    ] = None,
    exclude: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="A machine or a GPU that gets no more replicas, also after a resume."),
    ] = None,
    admit: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="A machine or a GPU to use again, if it was excluded, or left out as faulty."
        ),
    ] = None,
) -> None:
    """Change the number of replicas while a run goes on. Its result stays the same, unless its batch grows."""
    words = ["--memory", memory] if memory else []
    if grow is not None:
        words.append("--grow" if grow else "--no-grow")
    machines = [*(f"--exclude={name}" for name in exclude or ()), *(f"--admit={name}" for name in admit or ())]
    if replicas is None and (words or not machines):
        raise ConfigError(
            "The number of replicas is missing.", where="REPLICAS", advice="Give it after the run's name."
        )
    number = [] if replicas is None else [str(replicas)]
    if job_server(address):
        typer.echo(f"asking the head to scale {run}: it starts a job for that, which takes some seconds", err=True)
    if not on_cluster(address, output_dir, "scale", run, *number, *words, *machines):
        from launch.watching import status

        if machines:
            status.choose_machines(run, output_dir, exclude or [], admit or [])
        if replicas is not None:
            status.scale(run, replicas, output_dir, memory, grow)


def stop(run: Run, output_dir: Runs = "runs", address: Address = None) -> None:
    """Stop a run at its last committed step. `zoray resume` continues it."""
    if not on_cluster(address, output_dir, "stop", run):
        from launch.watching import status

        status.stop(run, output_dir)
