"""`zoray submit`, and `zoray resume` with `--address`: start a run on a cluster through Ray's job server.

The run is a Ray job on the cluster's head, whose command is `zoray train` or `zoray resume`. Relative paths start from
the folder in which Ray was started.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path, PurePath
from typing import Any

from launch._internal.inputs import paths_relative_to, with_inputs_in_bucket
from launch._internal.jobs.job_client import ENDED, FOLDER_KEY, JobServer
from launch._internal.jobs.remote import print_output
from launch._internal.policy import policy_of
from launch._internal.policy.uploads import private_paths
from zoray._core.config.load import RunFile
from zoray._core.run.folder import new_name
from zoray._core.schema import RunConfig
from zoray._core.system.files import exists, is_uri
from zoray.errors import ConfigError, RunError, shorten

_HIDDEN_KEY = "zoray_hidden_data"
"""Key in a job's metadata for the paths that its upload has left out, as JSON. `resume` leaves them out too."""


def submit(
    config_path: str, overrides: list[str], address: str | None, follow: bool = False, working_dir: Path | None = None
) -> None:
    """Start a run on a cluster.

    Args:
        address: Address of the job server (see `JobServer`).
        follow: Whether to print the run's output until it ends, and not only until it starts.
        working_dir: Folder with the user's own code, which every process of the run can import. Privacy keys in it
            are left out, and so are the data of a private run or of sites.

    Raises:
        RunError: The cluster has a run of this name.
        SystemExit: The run has ended, with this exit status. After Ctrl-C it is 130.
    """
    server = JobServer(address)
    config = RunFile(config_path, overrides).complete()
    name = new_name(config, Path(config_path).stem)
    runs = server.runs()
    if name in runs and runs[name]["status"] != "FAILED":
        raise RunError(f"The cluster has a run {name} already.", where=server.address, advice="choose another run_name")
    config = config.model_copy(update={"run_name": name})
    config = with_inputs_in_bucket(config, config.output_dir)
    policy = policy_of(config)
    hidden: list[Path] = []
    if working_dir is not None:
        folder = working_dir.resolve()
        config, hidden = policy.for_working_dir(paths_relative_to(folder, config), folder)
    advice = policy.upload_advice if working_dir is None else ""
    for path in config.files:
        if os.path.isabs(path) and exists(path):
            print(f"note: {path} is not uploaded. The cluster must have it at this path{advice}", file=sys.stderr)
    command = train_command(config, "" if working_dir is None else "$ZORAY_START")
    _start(server, os.path.join(config.output_dir, name), command, working_dir, hidden, follow)


def train_command(config: RunConfig, start: str = "") -> str:
    """Return a `zoray train` command that contains the configuration.

    A relative `output_dir` is in the folder `start`, whose variables the shell expands. It expands nothing else.
    """
    text = json.dumps(config.model_dump(mode="json"), ensure_ascii=False)
    command = f"printf %s {shlex.quote(text)} | zoray train /dev/stdin"
    if not start or not _is_relative(config.output_dir):
        return command
    # An override's value is YAML, so the path is in quotes for that too.
    rest = json.dumps(f"/{config.output_dir}", ensure_ascii=False).removeprefix('"')
    return f'{command} output_dir=\\""{start}"{shlex.quote(rest)}'


def _is_relative(path: str) -> bool:
    return not path.startswith(("/", "~")) and not is_uri(path)


def resume(
    run: str,
    arguments: list[str],
    address: str,
    output_dir: str = "runs",
    follow: bool = False,
    working_dir: Path | None = None,
) -> None:
    """Run `zoray resume RUN ARGUMENTS` on a cluster that has the run's folder.

    `submit` describes the other arguments and errors.

    Raises:
        RunError: The run is in progress.
    """
    server = JobServer(address)
    job = server.runs().get(PurePath(run).name)
    if job and job["status"] not in ENDED:
        advice = f"stop it with `zoray stop {run} --address {server.address}`"
        raise RunError(f"The run {run} is in progress.", where=server.address, advice=advice)
    folder = server.folder(run, output_dir)
    place = shlex.quote(folder)
    if working_dir is not None and _is_relative(folder):
        place = f'"$ZORAY_START"/{place}'
    hidden = [Path(path) for path in json.loads(job["metadata"].get(_HIDDEN_KEY, "[]"))] if job else []
    _start(server, folder, f"zoray resume {place} {shlex.join(arguments)}", working_dir, hidden, follow)


def _runtime_env(working_dir: Path | None, hidden: Sequence[Path]) -> dict[str, Any]:
    # `ray job stop` gives a run an hour to finish its step, not three seconds.
    variables = {"RAY_JOB_STOP_WAIT_TIME_S": "3600"}
    if working_dir is None:
        return {"env_vars": variables}
    # The job starts in the uploaded folder, which Ray deletes after the run.
    runtime_env = {"env_vars": {**variables, "ZORAY_START": "${PWD}"}, "working_dir": str(working_dir)}
    excludes = _excludes(working_dir.resolve(), hidden)
    return {**runtime_env, "excludes": excludes} if excludes else runtime_env


def _excludes(folder: Path, hidden: Sequence[Path]) -> list[str]:
    """Print the keys and the hidden data in a folder, and return them as the .gitignore patterns that Ray takes."""
    names = [str(path.relative_to(folder)) for path in private_paths(folder, set(hidden))]
    if "." in names:
        what = f"{folder} is the folder of a privacy key, which is never uploaded."
        raise ConfigError(what, where="--working-dir", advice="name the folder with your code")
    if names:
        print(f"note: keys and hidden data stay on this machine: {shorten(names)}", file=sys.stderr)
    return ["/" + re.sub(r"([\\*?\[\] ])", r"\\\1", name) for name in names]


def _start(
    server: JobServer, folder: str, command: str, working_dir: Path | None, hidden: Sequence[Path], follow: bool
) -> None:
    name = PurePath(folder).name
    runtime_env = _runtime_env(working_dir, hidden)
    metadata = {FOLDER_KEY: folder}
    if hidden:
        metadata[_HIDDEN_KEY] = json.dumps([str(path) for path in hidden])
    print(f"run {name}", flush=True)
    print_output(server, server.submit(command, metadata, runtime_env), name, follow)
