"""`zoray render --guest`: a Job whose pods each run `zoray join`, with a Ray of their own. It does not read the run."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from pathlib import Path

from actors.coordinator.supervision.kubernetes_job import JOB_VARIABLE
from launch.joining.terms import guest_name
from launch.kubernetes import templates
from launch.kubernetes.disk import request_disk
from launch.kubernetes.nodes import WorkerNodes
from launch.kubernetes.sizing import pods_for, replicas_per_pod, size_workers
from launch.kubernetes.templates import PodOptions, container, worker_group
from zoray.errors import ConfigError
from zoray.run_file.load import from_document
from zoray.run_file.yaml12 import Document, dump_manifests
from zoray.schema import RunConfig
from zoray.system.files import bucket_fault, is_uri

_PLACEMENT = ("replicas", "threads_per_replica", "gpus_per_replica", "memory")
"""Keys that size the pods."""

_GIB_PER_PROCESS = 16


def join_options(name: str | None, pin: str | None, site: str | None, lead: bool, for_cluster: bool) -> list[str]:
    """Return the options of `zoray render` that go on to `zoray join`, or raise a `ConfigError` if they do not fit.

    Args:
        name: Value of `--guest`.
        for_cluster: Whether the command also has an option of a RayJob or of `--plain`.
    """
    options = [f"--{option}={value}" for option, value in (("pin", pin), ("site", site)) if value]
    if not lead:
        options.append("--no-lead")
    if name is None and options:
        raise ConfigError(f"{options[0].partition('=')[0]} is for a guest.", advice="add --guest NAME, or leave it out")
    if name is not None and for_cluster:
        what = "A guest's pods form no cluster, so they take no option of a RayJob or of --plain."
        raise ConfigError(what, where="--guest", advice="leave those out")
    return options


def render_guest(
    run: str,
    overrides: Sequence[str],
    pods: PodOptions,
    name: str,
    options: Sequence[str],
    *,
    nodes: WorkerNodes,
    retries: int,
    ttl: int | None,
) -> None:
    """Print the objects of the guest `name`, whose `zoray join` gets these further `options`."""
    if fault := bucket_fault(run) or (Path(run).suffix in (".yaml", ".yml") and "A guest joins a run, not a run file."):
        advice = "name the run: s3://BUCKET/runs/NAME, or its folder on the volume"
        raise ConfigError(fault, where="--guest", advice=advice)
    stem = re.sub("[^a-z0-9]+", "-", run.rstrip("/").rpartition("/")[2].lower())[:14].strip("-")
    job_name = f"guest-{guest_name(name)}-{stem}".rstrip("-")
    needs_volume = not is_uri(run) or any(option.startswith("--site") for option in options)
    claim = pods.storage_claim or ("zoray" if needs_volume else None)
    group = worker_group(templates.read_ray_job(job_name, pods.image, claim))
    config = _placement(overrides)
    per_pod = replicas_per_pod(config)
    memory = pods.memory or f"{_GIB_PER_PROCESS * per_pod * config.memory.shards}Gi"
    if pods.memory is None:
        print(f"note: --memory is {memory}; `zoray plan` of the run file tells what a replica needs", file=sys.stderr)
    size_workers(group, config, memory)

    pod = group["template"]
    pods.give_credentials(pod)
    nodes.place(pod["spec"])
    request_disk(pod, pods.disk)
    words = [text for text in overrides if _key(text) != "replicas"]
    guest = container(pod)
    guest["name"] = "guest"
    command = ["zoray", "join", f"--name={name}", f"--replicas={per_pod}", *options, "--", run, *words]
    guest["command"] = [word.replace("$", "$$") for word in command]  # Kubernetes would expand $(NAME)
    guest["env"] = [variable for variable in guest["env"] if variable["name"] != JOB_VARIABLE]
    for probe in ("startupProbe", "readinessProbe", "livenessProbe"):  # its Ray listens on loopback alone
        del guest[probe]

    objects = templates.read_template("guest.yaml", job_name)
    objects[-1]["spec"].update(parallelism=pods_for(config, 1), backoffLimit=retries, template=pod)
    if ttl is not None:
        objects[-1]["spec"]["ttlSecondsAfterFinished"] = ttl
    for described in objects:
        described["metadata"].update(namespace=pods.namespace, labels=dict(pod["metadata"]["labels"]))
    print(dump_manifests(objects), end="")
    for note in nodes.spot_notes() + nodes.device_notes(config):
        print(f"note: {note}", file=sys.stderr)


def _placement(overrides: Sequence[str]) -> RunConfig:
    """Return a configuration with the overrides that size the pods. Its other keys only stand in."""
    keys = {"model": "a/b", "task": {"kind": "causal_lm", "train": "a/b"}, "max_steps": 1, "replicas": 1}
    sizing = [text for text in overrides if _key(text) in _PLACEMENT or "=" not in text]
    return from_document(Document("the command line", keys), Path.cwd(), sizing, complete=True)


def _key(override: str) -> str:
    return override.partition("=")[0].partition(".")[0].strip()
