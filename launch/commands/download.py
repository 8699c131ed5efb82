"""The command `zoray download`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from launch.commands._options import (
    DEFAULT_IMAGE,
    Claim,
    Image,
    Namespace,
    PullSecret,
    Runs,
    ServiceAccount,
    Step,
)


def download(
    run: Annotated[str, typer.Argument(help="Name of a run, or the path of its folder on the volume.")],
    to: Annotated[Path, typer.Option(help="Folder to make on this machine; with --log, a file.")],
    step: Step = None,
    adapter: Annotated[bool, typer.Option("--adapter", help="The LoRA adapter alone, not merged.")] = False,
    output_dir: Runs = "runs",
    memory: Annotated[str | None, typer.Option(help="Memory of the pod, as 16Gi; by default it has no limit.")] = None,
    image: Image = DEFAULT_IMAGE,
    namespace: Namespace = "zoray",
    storage_claim: Claim = "zoray",
    service_account: ServiceAccount = None,
    image_pull_secret: PullSecret = None,
    log: Annotated[bool, typer.Option("--log", help="The run's log in place of its model.")] = False,
) -> None:
    """Export a run in a pod of a Kubernetes cluster, and copy the model to this machine."""
    from launch.kubernetes import transfer
    from launch.kubernetes._log import download_log
    from launch.kubernetes.volume_pod import VolumePod
    from zoray.errors import ConfigError

    if log and (adapter or step is not None):
        raise ConfigError("--step and --adapter choose a model, not a log.", where="--log", advice="leave them out")
    if "://" in run or "://" in output_dir:  # this machine reaches a bucket without a pod
        if log:
            download_log(run, output_dir, to, None)
        else:
            import launch.results.export

            launch.results.export.export(run, str(to), step, adapter, output_dir)
        return

    arguments = [f"--output-dir={output_dir}"]
    if step is not None:
        arguments.append(f"--step={step}")
    if adapter:
        arguments.append("--adapter")
    pod = VolumePod(
        image, namespace, storage_claim, memory, service_account=service_account, image_pull_secret=image_pull_secret
    )
    if log:
        download_log(run, output_dir, to, pod)
    else:
        transfer.download(run, to, arguments, pod)
