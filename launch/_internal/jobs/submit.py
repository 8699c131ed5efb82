"""`zoray submit`, and `zoray resume` with `--address`: start a run on a cluster through Ray's job server.

The run is a Ray job on the cluster's head, which does what `zoray train` or `resume` does. Relative paths start from
the folder in which Ray was started.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path, PurePath
from typing import Any

from launch._internal.inputs import paths_relative_to, with_inputs_in_bucket
from launch._internal.jobs import environment
from launch._internal.jobs.job_client import ENDED, FOLDER_KEY, NAME_KEY, JobServer, entrypoint
from launch._internal.jobs.package import upload_inputs
from launch._internal.jobs.remote import WORKING_DIR_KEY, print_output
from launch._internal.policy import policy_of
from launch._internal.policy.uploads import private_paths
from zoray._core.config.load import RunFile
from zoray._core.run.folder import new_name
from zoray._core.system.files import is_uri
from zoray.errors import ConfigError, RunError, shorten

_HIDDEN_KEY = "zoray_hidden_data"
"""Key in a job's metadata for the paths that its upload has left out, as JSON. `resume` leaves them out too."""


def submit(
    config_path: str,
    overrides: list[str],
    address: str | None,
    follow: bool = False,
    working_dir: Path | None = None,
    runtime_env: dict[str, Any] | None = None,
) -> None:
    """Start a run on a cluster.

    Args:
        address: Address of the job server (see `JobServer`).
        follow: Whether to print the run's output until it ends, and not only until it starts.
        working_dir: Folder with the user's own code, which every process of the run can import. Privacy keys in it
            are left out, and so are the data of a private run or of sites.
        runtime_env: Ray's runtime environment of the job.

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
    working_dir = working_dir or _local_working_dir(runtime_env or {})
    root = (working_dir or Path()).resolve()
    policy = policy_of(config)
    hidden = policy.hidden_data(root)
    if working_dir is not None:
        config, hidden = policy.for_working_dir(paths_relative_to(root, config), root)
    runtime_env = _with_uploads(runtime_env or {}, working_dir, hidden)
    config, packages = upload_inputs(server, config, runtime_env, root)
    if packages:
        runtime_env |= {"py_modules": [*packages, *runtime_env.get("py_modules", ())]}
    command = entrypoint("job", "train", name, json.dumps(config.model_dump(mode="json"), ensure_ascii=False))
    _start(server, command, _metadata(os.path.join(config.output_dir, name), working_dir, hidden), runtime_env, follow)


def resume(
    run: str,
    arguments: list[str],
    address: str,
    output_dir: str = "runs",
    follow: bool = False,
    working_dir: Path | None = None,
    runtime_env: dict[str, Any] | None = None,
) -> None:
    """Run `zoray resume RUN ARGUMENTS` on a cluster that has the run's folder.

    `runtime_env` changes that of the run's last job. `submit` describes the other arguments and errors.

    Raises:
        RunError: The run is in progress.
    """
    server = JobServer(address)
    job = server.runs().get(PurePath(run).name)
    if job and job["status"] not in ENDED:
        advice = f"stop it with `zoray stop {run} --address {server.address}`"
        raise RunError(f"The run {run} is in progress.", where=server.address, advice=advice)
    folder = server.folder(run, output_dir)
    hidden = [Path(path) for path in json.loads(job["metadata"].get(_HIDDEN_KEY, "[]"))] if job else []
    working_dir = working_dir or _local_working_dir(runtime_env or {})
    runtime_env = _with_uploads(environment.of_run(server, run, runtime_env), working_dir, hidden)
    _start(
        server, entrypoint("resume", folder, *arguments), _metadata(folder, working_dir, hidden), runtime_env, follow
    )


def _local_working_dir(runtime_env: dict[str, Any]) -> Path | None:
    folder = str(runtime_env.get("working_dir") or "")
    return Path(folder) if os.path.isdir(folder) else None


def _with_uploads(runtime_env: dict[str, Any], working_dir: Path | None, hidden: Sequence[Path]) -> dict[str, Any]:
    """Return a runtime environment with the working directory, and without the secrets in the folders it uploads."""
    runtime_env = runtime_env | ({"working_dir": str(working_dir)} if working_dir else {})
    folders = [path for path in (working_dir, *runtime_env.get("py_modules", ())) if path and not is_uri(str(path))]
    if excludes := [pattern for folder in folders for pattern in _excludes(Path(folder).resolve(), hidden)]:
        runtime_env["excludes"] = [*(runtime_env.get("excludes") or ()), *excludes]
    return runtime_env


def _excludes(folder: Path, hidden: Sequence[Path]) -> list[str]:
    """Print the keys and the hidden data in a folder, and return them as the .gitignore patterns that Ray takes."""
    names = [str(path.relative_to(folder)) for path in private_paths(folder, set(hidden))]
    if "." in names:
        what = f"{folder} is the folder of a privacy key, which is never uploaded."
        raise ConfigError(what, where="--working-dir", advice="name the folder with your code")
    if names:
        print(f"note: keys and hidden data stay on this machine: {shorten(names)}", file=sys.stderr)
    return ["/" + re.sub(r"([\\*?\[\] ])", r"\\\1", name) for name in names]


def _metadata(folder: str, working_dir: Path | None, hidden: Sequence[Path]) -> dict[str, str]:
    metadata = {FOLDER_KEY: folder, NAME_KEY: PurePath(folder).name}
    if working_dir is not None:
        metadata[WORKING_DIR_KEY] = str(working_dir)
    if hidden:
        metadata[_HIDDEN_KEY] = json.dumps([str(path) for path in hidden])
    return metadata


def _start(
    server: JobServer, command: str, metadata: dict[str, str], runtime_env: dict[str, Any], follow: bool
) -> None:
    name = metadata[NAME_KEY]
    print(f"run {name}", flush=True)
    print_output(server, server.submit(command, metadata, runtime_env), name, follow)
