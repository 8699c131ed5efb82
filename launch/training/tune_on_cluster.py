"""`zoray tune --address`: runs the search as a job on a cluster, and prints its output here."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from launch.jobs.cluster_gpus import keys_on_cluster
from launch.jobs.job_client import ENDED, NAME_KEY, JobServer
from launch.jobs.submit import local_working_dir, send_inputs
from launch.training.tune import config_to_tune
from zoray.errors import RunError
from zoray.run_file.row_length import keys_for_cluster


def tune(
    path: str,
    overrides: Sequence[str],
    options: Sequence[str],
    address: str,
    working_dir: Path | None,
    runtime_env: dict[str, Any],
) -> None:
    """Upload the inputs as `zoray submit` does, and search. Ctrl-C ends the search, which the same command continues.

    Args:
        options: The options of `zoray tune` that describe the search, as they are typed.

    Raises:
        RunError: The cluster runs a search of this name.
        SystemExit: The search has failed. This has its exit status.
    """
    server = JobServer(address)
    config = config_to_tune(path, overrides, partial(keys_on_cluster, server, runtime_env))
    name = config.run_name or Path(path).stem
    for job in server.short_jobs():
        if job["metadata"][NAME_KEY] == f"zoray tune {name}" and job["status"] not in ENDED:
            stop = shlex.join(["ray", "job", "stop", "--address", server.address, job["submission_id"]])
            advice = f"repeat this command when it has ended, or end it: `{stop}`"
            raise RunError(f"A search for {name} is in progress.", where=server.address, advice=advice)
    has_environment = any(runtime_env.values())
    submit = ["zoray", "submit", "--address", server.address, path, *overrides]
    if working_dir is not None:
        submit.append(f"--working-dir={working_dir}")
    config, runtime_env, _ = send_inputs(server, config, working_dir or local_working_dir(runtime_env), runtime_env)
    keys = json.dumps(keys_for_cluster(config), ensure_ascii=False)
    words = ["job", "tune", *options, "--", name, keys, *submit]
    with server.running(words, runtime_env, label=["tune", name]) as job_id:
        for line in server.follow(job_id):
            is_output = "--json" not in options or line.startswith('{"best"')
            print(line, file=sys.stdout if is_output else sys.stderr, flush=True)
        if server.job(job_id)["status"] != "SUCCEEDED":
            server.raise_failure(job_id, runtime_env)
    if has_environment:
        print("note: give that command the same --env and --runtime-env", file=sys.stderr)
