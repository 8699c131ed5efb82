"""The commands that take a run to a cluster, and bring its result back."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from launch.commands import options as shared


def submit(
    config: shared.Config,
    overrides: shared.Overrides = None,
    address: shared.Address = None,
    follow: shared.Follow = False,
    working_dir: shared.WorkingDir = None,
    env: shared.Env = None,
    runtime_env: shared.RuntimeEnv = None,
) -> None:
    """Start a run on a cluster, and upload the inputs that it lacks. Ctrl-C ends this command, not the run."""
    from launch.jobs import environment, submit

    submit.submit(config, overrides or [], address, follow, working_dir, environment.given(env or (), runtime_env))


def logs(
    run: shared.Run,
    address: shared.Address = None,
    follow: shared.Follow = False,
    output_dir: shared.Runs = "runs",
    kubernetes: shared.Kubernetes = False,
    image: shared.Image = shared.DEFAULT_IMAGE,
    namespace: shared.Namespace = "zoray",
    storage_claim: shared.Claim = "zoray",
    service_account: shared.ServiceAccount = None,
    image_pull_secret: shared.PullSecret = None,
) -> None:
    """Show what a submitted run prints. Of a run of an earlier head, in a bucket or on a volume, show its log.txt."""
    if kubernetes:
        from launch.kubernetes import transfer
        from launch.kubernetes.templates import PodOptions
        from zoray.errors import ConfigError

        if follow:
            raise ConfigError("A log on a volume is read once.", where="--follow", advice="leave it out")
        transfer.require_volume(run, output_dir)
        pod = transfer.VolumePod(PodOptions(image, namespace, storage_claim, None, service_account, image_pull_secret))
        print(transfer.log_on_volume(run, output_dir, pod).decode(errors="replace"), end="")
        return
    shared.refuse_without_kubernetes(
        namespace, storage_claim, service_account=service_account, image_pull_secret=image_pull_secret
    )
    if ("://" in run or "://" in output_dir) and address is None:
        _print_log(run, output_dir, follow)
        return
    from launch.jobs import remote

    remote.logs(run, address, follow, output_dir)


def _print_log(run: str, output_dir: str, follow: bool) -> None:
    """Print a run's log, with `follow` its further lines until the run ends, and why its last start has failed."""
    from launch.stored.summary import explaining_absence, read_start_error
    from zoray.ledger.store.base import LOG
    from zoray.run.folder import RunFolder

    with explaining_absence(run, output_dir):
        folder = RunFolder.find(run, output_dir)
    store = folder.store
    position = 0
    while True:
        goes_on = follow and store.owner() is not None  # asked first, so that the last lines are not missed
        for line in store.lines(LOG, position):
            print(line.decode(), end="", flush=True)
            position += len(line)
        if not goes_on:
            break
        time.sleep(1.0)
    if error := read_start_error(folder):
        print(error)


def render(
    config: Annotated[str, typer.Argument(help="The run's YAML file, or with --guest the run's address.")],
    overrides: shared.Overrides = None,
    image: shared.Image = shared.DEFAULT_IMAGE,
    namespace: shared.Namespace = "zoray",
    storage_claim: Annotated[
        str | None,
        typer.Option(
            help="PersistentVolumeClaim to mount as /zoray; by default `zoray`, or none for a run in a bucket."
        ),
    ] = None,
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
    service_account: shared.ServiceAccount = None,
    image_pull_secret: shared.PullSecret = None,
    max_replicas: Annotated[
        int | None,
        typer.Option(
            min=1, help="Most replicas that get pods. Default: `replicas`, more if the batch grows, and one to spare."
        ),
    ] = None,
    guest: Annotated[
        str | None,
        typer.Option(help="Print a Job whose pods join the run as a guest of this name; replicas=N of them."),
    ] = None,
    lead: Annotated[bool, typer.Option(help="With --guest: as in `zoray join`.")] = True,
    pin: Annotated[str | None, typer.Option(help="With --guest: the pin of the code that `zoray join` shows.")] = None,
    site: Annotated[str | None, typer.Option(help="With --guest: the site's file, on the storage claim.")] = None,
    node_selector: Annotated[
        list[str] | None,
        typer.Option(help="Label of the workers' nodes, as KEY=VALUE; it chooses the GPU. Repeatable."),
    ] = None,
    toleration: Annotated[
        list[str] | None, typer.Option(help="Taint that workers tolerate, as KEY or KEY=VALUE:EFFECT. Repeatable.")
    ] = None,
    spot_only: Annotated[bool, typer.Option("--spot-only", help="Require spot machines for workers.")] = False,
    disk: Annotated[
        str | None, typer.Option(help="Disk that a worker pod requests, as 100Gi; by default an estimate.")
    ] = None,
    any_zone: Annotated[
        bool,
        typer.Option("--any-zone", help="With --pods-per-replica: let every replica's pods be in different zones."),
    ] = False,
    provider: Annotated[
        str | None, typer.Option(help="With --spot: gke, eks, karpenter or aks. The pods then name only its label.")
    ] = None,
    wait: Annotated[
        int | None,
        typer.Option(
            min=0, help="Minutes that a start waits for a worker; 0 is no limit. By default 30, or 0 on spot."
        ),
    ] = None,
    head_memory: Annotated[
        str | None, typer.Option(help="Memory of Ray's container on the head, as 4Gi; by default 2Gi, or an estimate.")
    ] = None,
    head_on_gpu_nodes: Annotated[
        bool, typer.Option("--head-on-gpu-nodes", help="Let the head tolerate the workers' taints. It takes no GPU.")
    ] = False,
) -> None:
    """Print a run as Kubernetes objects, by default a RayJob for KubeRay. Pipe them into `kubectl apply -f -`."""
    from launch.kubernetes.guest import join_options, render_guest
    from launch.kubernetes.nodes import WorkerNodes
    from launch.kubernetes.render import render_run
    from launch.kubernetes.templates import ClusterOptions, PodOptions

    cluster = ClusterOptions(
        plain,
        queue or None,
        auth,
        network_policy,
        pods_per_replica,
        max_replicas,
        any_zone,
        wait,
        head_memory or None,
        head_on_gpu_nodes,
    )
    for_join = join_options(guest, pin, site, lead, for_cluster=cluster != ClusterOptions())
    pods = PodOptions(image, namespace, storage_claim, memory or None, service_account, image_pull_secret, disk)
    nodes = WorkerNodes(node_selector or (), toleration or (), spot, spot_only, provider)
    if guest is None:
        render_run(config, overrides or [], pods, cluster, nodes=nodes, retries=retries, ttl=ttl)
    else:
        render_guest(config, overrides or [], pods, guest, for_join, nodes=nodes, retries=retries, ttl=ttl)


def upload(
    config: shared.Config,
    overrides: shared.Overrides = None,
    also: Annotated[
        list[Path] | None, typer.Option(help="Another file or folder, such as a module that your reward imports.")
    ] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Overwrite files that have other content.")] = False,
    image: shared.Image = shared.DEFAULT_IMAGE,
    namespace: shared.Namespace = "zoray",
    storage_claim: shared.Claim = "zoray",
    service_account: shared.ServiceAccount = None,
    image_pull_secret: shared.PullSecret = None,
) -> None:
    """Copy the local model, data and functions of a configuration to its bucket, or to a Kubernetes volume."""
    from launch.kubernetes import transfer
    from launch.kubernetes.templates import PodOptions

    pod = transfer.VolumePod(PodOptions(image, namespace, storage_claim, None, service_account, image_pull_secret))
    transfer.upload(config, overrides or [], also or [], replace, pod)
