"""The command `zoray doctor`. Its checks run through Ray, as a run does: on a cluster, or on one that starts here."""

from __future__ import annotations

import asyncio
import json
import os
import platform
import shlex
from collections.abc import Sequence
from functools import partial

from launch.doctor.report import Report
from launch.doctor.sample import sample_config
from launch.jobs.cluster_gpus import keys_on_cluster
from launch.jobs.job_client import NAME_KEY, SHORT_KEY, JobServer
from launch.policy import policy_of
from launch.results.parent import take_parent
from launch.runtime.gpus import RunFileHere
from launch.runtime.threads import with_shared_cores
from zoray.errors import ResourceError, ZorayError
from zoray.run_file.load import RunFile
from zoray.schema import RunConfig
from zoray.system import files as stores


def doctor(path: str | None, overrides: Sequence[str], address: str | None = None) -> None:
    """Run all checks, and print each result and a report.

    Args:
        path: The run's YAML file. Without one, a tiny sample model is checked, on GPUs if there are any.
        address: Address of a cluster's job server, on whose head the command then runs.

    Raises:
        SystemExit: A check has failed.
    """
    if path is not None and "=" in path and not os.path.exists(path):  # there is no file, only overrides
        overrides = [path, *overrides]
        path = None
    config = sample_config(overrides) if path is None else _run_file(path, overrides, address).complete()
    policy_of(config).check_doctor(on_cluster=bool(address or os.environ.get("RAY_ADDRESS")))
    if address is not None:
        _run_on_head(address, None if path is None else config, overrides)
        return
    if path is not None:
        config, _ = with_shared_cores(config)  # as the run would, whose time depends on it

    import ray

    from launch.doctor.machines import installed_versions
    from launch.doctor.replicas import check_cluster
    from launch.runtime.cluster import connect

    report = Report()
    try:
        embedded = connect(config)
    except ResourceError as error:
        report.failed("Ray", "head", error)
    else:
        if path is None and ray.cluster_resources().get("GPU"):
            config = sample_config(["gpus_per_replica=1", *overrides])
        config = asyncio.run(check_cluster(config, embedded, report))
    print(f"\nReport to paste into a bug:\n{report.text(_facts(config, installed_versions()))}")
    if report.has_failed:
        raise SystemExit(ResourceError.exit_code)


def _run_file(path: str, overrides: Sequence[str], address: str | None) -> RunFile:
    """Return the run file with the GPUs that `train` or `submit` would take."""
    if address is None:
        return RunFileHere(path, overrides, take_parent=take_parent)
    of_cluster = partial(keys_on_cluster, JobServer(address), {})
    return RunFile(path, overrides, take_parent=take_parent, of_machines=of_cluster)


def _facts(config: RunConfig, versions: dict[str, str]) -> dict[str, str]:
    """Return what a bug report needs, without the user's prompts and data."""
    run = {
        "model": stores.shown(config.model),
        "task": config.task.kind,
        "engine": config.task.engine_name,
        "trainable": config.trainable_name,
        "estimator": config.estimator,
        "dtype": config.dtype,
        "bits": config.quantization and config.quantization.bits,
        "memory": config.memory.kind,
        "shards": config.memory.shards,
        "gpus_per_replica": f"{config.gpus_per_replica:g}",
        "threads_per_replica": config.threads_per_replica,
    }
    return {
        "versions": ", ".join(f"{name} {version}" for name, version in versions.items()),
        "platform": platform.platform(),
        "run": ", ".join(f"{name} {value}" for name, value in run.items() if value is not None),
    }


def _run_on_head(address: str, config: RunConfig | None, overrides: Sequence[str]) -> None:
    """Run the command as a job, and print its output as it comes. The configuration travels in the command."""
    command = shlex.join(["zoray", "doctor", *overrides])
    if config is not None:
        text = json.dumps(config.model_dump(mode="json"), ensure_ascii=False)
        command = f"printf %s {shlex.quote(text)} | zoray doctor /dev/stdin"
    server = JobServer(address)
    server.check_version()
    job = server.submit(command, {NAME_KEY: "zoray doctor", SHORT_KEY: "1"}, {})
    for line in server.follow(job, seconds=0.5):
        print(line, flush=True)
    ended = server.job(job)
    if ended["driver_exit_code"] is None:
        raise ZorayError(f"The checks did not end: {ended['message']}", where=server.address)
    if ended["driver_exit_code"]:
        raise SystemExit(ended["driver_exit_code"])
