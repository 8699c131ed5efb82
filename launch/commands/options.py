"""The arguments and options that several commands share, and what `--address` does."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

import typer

from zoray.errors import ConfigError, RunError
from zoray.system.release import __version__


def _apart_from_default(context: typer.Context, output_dir: str) -> str:
    """Spell a typed `--output-dir runs` otherwise than the default, with which a run may also be elsewhere."""
    source = context.get_parameter_source("output_dir")
    return "./runs" if output_dir == "runs" and source and source.name == "COMMANDLINE" else output_dir


Config = Annotated[str, typer.Argument(help="The run's YAML file.")]
Overrides = Annotated[
    list[str] | None,
    typer.Argument(metavar="[KEY=VALUE]...", help="Keys of the configuration to change, as in task.max_length=64."),
]
Places = Annotated[
    list[str] | None,
    typer.Argument(metavar="[KEY=VALUE]...", help="Where things are if they have moved: model=DIR task.eval=FILE."),
]
Run = Annotated[str, typer.Argument(help="Name of a run, the path of its folder, or its address in a bucket.")]
Runs = Annotated[str, typer.Option("--output-dir", help="Folder or bucket of the runs.")]
RunsToChange = Annotated[
    str, typer.Option("--output-dir", help="Folder or bucket of the runs.", callback=_apart_from_default)
]
Trust = Annotated[
    bool,
    typer.Option(
        "--trust",
        help="Load an optimizer or a task's class that the run has stored; for an export's card, also an older "
        "run's tools.",
    ),
]
Step = Annotated[
    int | None, typer.Option(help="Step of the weights; by default the best evaluated one, or else the last.")
]
Json = Annotated[bool, typer.Option("--json", help="JSON instead of text.")]
Address = Annotated[
    str | None,
    typer.Option(
        "--address", help="Ray's dashboard, as HEAD:8265, if the run is on a cluster.", envvar="ZORAY_ADDRESS"
    ),
]
Env = Annotated[
    list[str] | None,
    typer.Option("--env", help="A variable for the job on a cluster: NAME for its value here, or NAME=VALUE."),
]
Follow = Annotated[bool, typer.Option("--follow", "-f", help="Show what the run prints until it ends.")]
WorkingDir = Annotated[
    Path | None, typer.Option(help="Folder to upload whole, for code that needs more than the modules it imports.")
]
RuntimeEnv = Annotated[Path | None, typer.Option(help="YAML file with Ray's runtime environment: pip, env_vars, ...")]
Image = Annotated[str, typer.Option(help="Image with Zoray, as k8s/Dockerfile makes it.", envvar="ZORAY_IMAGE")]
Namespace = Annotated[str, typer.Option(help="Kubernetes namespace.")]
Claim = Annotated[str, typer.Option(help="PersistentVolumeClaim for runs, models and data, mounted as /zoray.")]
ServiceAccount = Annotated[
    str | None, typer.Option(help="Existing ServiceAccount for all pods, such as one with a cloud identity.")
]
PullSecret = Annotated[str | None, typer.Option(help="Secret with the credentials of the image's registry.")]
Kubernetes = Annotated[
    bool,
    typer.Option("--kubernetes", help="The run is on a Kubernetes volume: read it in a new pod, with kubectl."),
]

ON_WORKERS = "ZORAY_ON_WORKERS"
"""Variable by which a command knows that it runs on a head for `read_on_cluster`, and must load no model there."""

DEFAULT_IMAGE = f"zoray:{__version__}"


def job_server(address: str | None) -> str | None:
    """Return `address`, or else RAY_ADDRESS if that names a job server."""
    default = os.environ.get("RAY_ADDRESS", "")
    return address or (default if default.startswith(("http://", "https://")) else None)


def require_one_run(run: str, output_dir: str, address: str | None, follows_ray_address: bool = False) -> None:
    """Before a command destroys something, raise a `RunError` if a name could also mean another run on a cluster.

    With RAY_ADDRESS alone, a name is the cluster's run for `status` and `stop`, and this machine's for `export`.

    Args:
        follows_ray_address: Whether the command is one of the first kind.
    """
    from zoray.run.folder import RunFolder

    server = job_server(address)
    if server and not address and not os.path.dirname(run) and "://" not in output_dir:
        local = RunFolder.meant_by(run, output_dir)
        if local.store.exists():
            what = f"{run} could mean two runs: {local.address}, and {run} on the cluster that RAY_ADDRESS names."
            raise RunError(what, advice='unset RAY_ADDRESS for the first, or add --address "$RAY_ADDRESS"')
    if server and (address or follows_ray_address):
        from launch.jobs.job_client import JobServer

        JobServer(server).require_one_run(run, output_dir)


def on_cluster(address: str | None, output_dir: str, command: str, run: str, *words: str) -> bool:
    """Run a command on the head of a cluster if there is an address, and return whether there is."""
    if server := job_server(address):
        from launch.jobs.remote import run_on_head

        run_on_head(server, command, run, *words, output_dir=output_dir)
    return server is not None


def read_on_cluster(
    address: str | None,
    output_dir: str,
    command: str,
    runs: Sequence[str],
    words: Sequence[str] = (),
    result: tuple[str, Path | str] | None = None,
    env: Sequence[str] | None = None,
    data: str | None = None,
) -> bool:
    """Run a command that reads runs on the head of a cluster if there is an address, and return whether there is.

    Args:
        result: The option that names what the command writes, and its value. Unless that is in a bucket, the file or
            folder is brought to this machine.
        data: The argument after the runs, which names rows. If this machine has them, they are uploaded.
    """
    if not address:
        refuse_without_address({"--env": env})
        return False
    from launch.jobs import environment, replies
    from launch.jobs.job_client import JobServer

    server = JobServer(address)
    runtime_env = environment.of_run(server, runs[0], environment.given(env or ()))
    packages: list[str] = []
    if data is not None:
        from launch.jobs.package import upload_rows

        data, packages = upload_rows(server, data)
        words = [data, *words]
    elif command == "eval":
        from launch.results.uploaded_metrics import upload_metrics

        code, packages = upload_metrics(server, server.folder(runs[0], output_dir), words, runtime_env)
        words = [*code, *words]
    if command in ("eval", "answers"):
        from launch.jobs.package import upload_held_out

        words, uploaded = upload_held_out(server, words)
        packages += uploaded
    runtime_env |= {"py_modules": [*packages, *runtime_env.get("py_modules", ())]} if packages else {}
    arguments = [command, *(server.folder(run, output_dir) for run in runs), *words]
    if result is None or "://" in str(result[1]):
        replies.fetch(server, [*arguments, *map(str, result or ())], runtime_env)
    else:
        replies.fetch(server, [*arguments, result[0]], runtime_env, Path(result[1]))
    return True


def refuse_without_address(options: Mapping[str, object]) -> None:
    """Raise ConfigError if one of these options is given: it would have no effect."""
    for name in filter(options.get, options):
        raise ConfigError(f"{name} is for a job on a cluster.", where=name, advice="add --address, or leave it out")


def refuse_without_kubernetes(namespace: str, storage_claim: str, **options: str | None) -> None:
    """Raise ConfigError if an option of a pod is given: it would have no effect. A variable may set the image."""
    given = {"namespace": namespace != "zoray", "storage_claim": storage_claim != "zoray", **options}
    for name in filter(given.get, given):
        option = f"--{name.replace('_', '-')}"
        raise ConfigError(f"{option} is for a pod.", where=option, advice="add --kubernetes, or leave it out")


def as_words(overrides: Sequence[str] | None = None, **options: object) -> list[str]:
    """Return overrides and options as they are typed: `step=3, check_base=True` is `--step=3 --check-base`."""
    words = list(overrides or ())
    for name, value in options.items():
        if value is not None and value is not False:
            words.append(f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}"))
    return words
