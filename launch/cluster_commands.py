"""The commands `zoray submit`, `logs`, `render`, `upload` and `download`, and options that commands share.

Commands import late, so that `zoray --help` is fast.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from launch.kubernetes import pod_commands
from zoray import __version__

Config = Annotated[str, typer.Argument(help="The run's YAML file.")]
Overrides = Annotated[
    list[str] | None,
    typer.Argument(metavar="[KEY=VALUE]...", help="Keys of the configuration to change, as in task.max_length=64."),
]
Places = Annotated[
    list[str] | None,
    typer.Argument(metavar="[KEY=VALUE]...", help="Where things are if they have moved: model=DIR task.eval=FILE."),
]
Run = Annotated[str, typer.Argument(help="Name of a run, or the path of its folder.")]
Runs = Annotated[str, typer.Option("--output-dir", help="Folder of the runs.")]
Step = Annotated[int | None, typer.Option(help="Step of the weights; by default the last one.")]
Json = Annotated[bool, typer.Option("--json", help="JSON instead of text.")]
Address = Annotated[
    str | None, typer.Option("--address", help="Ray's job server, as http://HEAD:8265, if the run is on a cluster.")
]
Follow = Annotated[bool, typer.Option("--follow", "-f", help="Show what the run prints until it ends.")]
WorkingDir = Annotated[
    Path | None, typer.Option(help="Folder with your own code, to upload. By default only the configuration is sent.")
]
Image = Annotated[str, typer.Option(help="Image with Zoray, as k8s/Dockerfile makes it.", envvar="ZORAY_IMAGE")]
Namespace = Annotated[str, typer.Option(help="Kubernetes namespace.")]
Claim = Annotated[str, typer.Option(help="PersistentVolumeClaim for runs, models and data, mounted as /zoray.")]

_IMAGE = f"zoray:{__version__}"


def add_commands(app: typer.Typer) -> None:
    """Add the commands of this module, and the hidden ones that pods run."""
    for command in (submit, logs, render, upload, download):
        app.command()(command)
    app.add_typer(pod_commands.app, name="pod", hidden=True)


def render(
    config: Config,
    overrides: Overrides = None,
    image: Image = _IMAGE,
    namespace: Namespace = "zoray",
    storage_claim: Claim = "zoray",
    memory: Annotated[
        str | None, typer.Option(help="Memory of a worker pod, as 16Gi; by default an estimate from the model.")
    ] = None,
    spot: Annotated[bool, typer.Option("--spot", help="Prefer spot machines for workers.")] = False,
    queue: Annotated[str | None, typer.Option(help="Kueue LocalQueue that admits the RayJob.")] = None,
    auth: Annotated[bool, typer.Option(help="Ray's token authentication.")] = True,
    retries: Annotated[int, typer.Option(min=0, help="How often a failed run is resumed on a new head.")] = 3,
    ttl: Annotated[
        int | None,
        typer.Option(min=0, help="Seconds until a finished run's head is deleted; by default 300, never with --plain."),
    ] = None,
    pods_per_replica: Annotated[int, typer.Option(min=1, help="Pods over which the shards of a replica spread.")] = 1,
    plain: Annotated[bool, typer.Option("--plain", help="A Job and a Deployment, which need no operator.")] = False,
    network_policy: Annotated[bool, typer.Option(help="A NetworkPolicy that keeps other pods out.")] = True,
) -> None:
    """Print a run as Kubernetes objects, by default a RayJob for KubeRay. Pipe them into `kubectl apply -f -`."""
    import launch.render

    launch.render.render(
        config,
        overrides or [],
        image=image,
        namespace=namespace,
        claim=storage_claim,
        memory=memory,
        spot=spot,
        queue=queue,
        auth=auth,
        retries=retries,
        ttl=ttl,
        pods_per_replica=pods_per_replica,
        plain=plain,
        network_policy=network_policy,
    )


def upload(
    config: Config,
    overrides: Overrides = None,
    also: Annotated[
        list[Path] | None, typer.Option(help="Another file or folder, such as a module that your reward imports.")
    ] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Overwrite files that have other content.")] = False,
    image: Image = _IMAGE,
    namespace: Namespace = "zoray",
    storage_claim: Claim = "zoray",
) -> None:
    """Copy the local model, data and functions of a configuration to the volume of a Kubernetes cluster."""
    from launch.kubernetes import transfer
    from launch.kubernetes.volume_pod import VolumePod

    transfer.upload(config, overrides or [], also or [], replace, VolumePod(image, namespace, storage_claim))


def download(
    run: Annotated[str, typer.Argument(help="Name of a run, or the path of its folder on the volume.")],
    to: Annotated[Path, typer.Option(help="Folder to make on this machine.")],
    step: Step = None,
    adapter: Annotated[bool, typer.Option("--adapter", help="The LoRA adapter alone, not merged.")] = False,
    output_dir: Runs = "runs",
    memory: Annotated[str | None, typer.Option(help="Memory of the pod, as 16Gi; by default it has no limit.")] = None,
    image: Image = _IMAGE,
    namespace: Namespace = "zoray",
    storage_claim: Claim = "zoray",
) -> None:
    """Export a run in a pod of a Kubernetes cluster, and copy the model to this machine."""
    from launch.kubernetes import transfer
    from launch.kubernetes.volume_pod import VolumePod

    arguments = [f"--output-dir={output_dir}"]
    if step is not None:
        arguments.append(f"--step={step}")
    if adapter:
        arguments.append("--adapter")
    transfer.download(run, to, arguments, VolumePod(image, namespace, storage_claim, memory))


def submit(
    config: Config,
    overrides: Overrides = None,
    address: Address = None,
    follow: Follow = False,
    working_dir: WorkingDir = None,
) -> None:
    """Start a run on a cluster, from any machine. Ctrl-C ends this command, not the run."""
    import launch.submit

    launch.submit.submit(config, overrides or [], address, follow, working_dir)


def logs(run: Run, address: Address = None, follow: Follow = False) -> None:
    """Show what a submitted run prints."""
    import launch.remote

    launch.remote.logs(run, address, follow)
