"""`zoray submit`, and `zoray resume` with `--address`: start a run on a cluster through Ray's job server.

The run is a Ray job on the cluster's head, which does what `zoray train` or `resume` does. Relative paths start from
the folder in which Ray was started.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path, PurePath
from typing import Any

from actors.cluster.ray_private import packed_paths
from launch.inputs import inputs_of, paths_relative_to, with_inputs_in_bucket
from launch.jobs import environment
from launch.jobs.advice import WORKING_DIR_KEY
from launch.jobs.cluster_gpus import keys_on_cluster
from launch.jobs.code_update import code_at_head, upload_code
from launch.jobs.job_client import ENDED, FOLDER_KEY, NAME_KEY, STOP_SIGNAL_VARIABLE, Job, JobServer, entrypoint
from launch.jobs.package import left_out_of, upload_inputs
from launch.jobs.remote import print_output
from launch.jobs.room import declared_gpus, room_notes
from launch.jobs.run_code import RunCode, names_code, report_changes
from launch.jobs.stopping import STOP_SIGNAL
from launch.policy import policy_of
from launch.policy.uploads import private_paths
from launch.runtime.idle_replicas import idle_notes
from launch.runtime.recipe_notes import recipe_notes
from launch.runtime.speedup import gain_notes
from zoray.errors import ConfigError, RunError, shorten
from zoray.run.folder import new_name
from zoray.run_file.load import RunFile, keys_to_send
from zoray.run_file.parent import on_cluster
from zoray.run_file.row_length import leaving_remote_data
from zoray.run_file.uploads import within_upload
from zoray.schema import RunConfig
from zoray.system.files import is_uri
from zoray.user_code.copies import imported_files

_HIDDEN_KEY = "zoray_hidden_data"
"""Key in a job's metadata for the paths that its upload has left out, as JSON. `resume` leaves them out too."""

_PORT_KEY = "zoray_metrics_port"

_CODE_KEY = "zoray_code"
"""Key for the folder of the run's modules on the submitting machine. It is empty if that machine has none of them."""

_PROJECT_KEY = "zoray_project"
"""Key for the absolute path of the run's latest `--working-dir` on that machine."""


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
    of_cluster = partial(keys_on_cluster, server, runtime_env or {})
    run_file = RunFile(config_path, overrides, take_parent=on_cluster, of_machines=of_cluster)
    with leaving_remote_data():
        config = run_file.complete()
    if run_file.default_pass.waits_for_gpus:
        config = run_file.default_pass.applied(config, declared_gpus(lambda path: server.dashboard.json("GET", path)))
    name = new_name(config, Path(config_path).stem)
    runs = server.runs()
    if name in runs and runs[name]["status"] not in ("FAILED", "STOPPED"):  # those may have left no folder
        advice = f"choose another run_name, or remove that run with `zoray delete {name} --address {server.address}`"
        raise RunError(f"The cluster has a run {name} already.", where=server.address, advice=advice)
    config = config.model_copy(update={"run_name": name})
    code = next((str(source.path) for source in inputs_of(config) if source.is_code), "")
    working_dir = working_dir or local_working_dir(runtime_env or {})
    notes = recipe_notes(config)  # while the model has its path on this machine
    config, runtime_env, hidden = send_inputs(server, config, working_dir, runtime_env or {})
    keys = keys_to_send(run_file, config)
    command = entrypoint("job", "train", name, json.dumps(keys, ensure_ascii=False))
    metadata = _metadata(os.path.join(config.output_dir, name), working_dir, hidden) | {_CODE_KEY: code}
    if config.metrics_port:
        metadata[_PORT_KEY] = str(config.metrics_port)
        _warn_of_taken_port(runs, config.metrics_port)
    notes += room_notes(config, lambda path: server.dashboard.json("GET", path))
    for note in notes + gain_notes(config, config.replicas) + idle_notes(config, config.replicas):
        print(f"note: {note}", file=sys.stderr)
    _start(server, command, metadata, runtime_env, follow)


def _warn_of_taken_port(runs: Mapping[str, Job], port: int) -> None:
    """Name the runs in progress with this `metrics_port`. During a takeover, a new run could take it from them."""
    for name, job in runs.items():
        if job["status"] not in ENDED and job["metadata"].get(_PORT_KEY) == str(port):
            what = f"the run {name} has metrics_port {port} too, and a machine gives it to only one of them"
            print(f"warning: {what}. Choose another port, or 0 for any free one", file=sys.stderr)


def send_inputs(
    server: JobServer, config: RunConfig, working_dir: Path | None, runtime_env: dict[str, Any]
) -> tuple[RunConfig, dict[str, Any], Sequence[Path]]:
    """Upload the inputs that a cluster lacks.

    Returns:
        The configuration with the cluster's paths, the job's runtime environment, and the data that stay here.
    """
    config = with_inputs_in_bucket(config, config.output_dir)
    root = (working_dir or Path()).resolve()
    policy = policy_of(config)
    hidden = policy.hidden_data(root)
    if working_dir is not None:
        moved = paths_relative_to(root, config, but=left_out_of(root, config, runtime_env))
        config, hidden = policy.for_working_dir(moved, root)
    runtime_env = _with_uploads(runtime_env, working_dir, hidden)
    config, packages = upload_inputs(server, config, runtime_env, root)
    if packages:
        runtime_env |= {"py_modules": [*packages, *runtime_env.get("py_modules", ())]}
    return config, runtime_env, hidden


def resume(
    run: str,
    arguments: list[str],
    address: str,
    output_dir: str = "runs",
    follow: bool = False,
    working_dir: Path | None = None,
    runtime_env: dict[str, Any] | None = None,
) -> None:
    """Run `zoray resume RUN ARGUMENTS` on a cluster that has the run's folder, with the code as it is on this machine.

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
    working_dir = working_dir or local_working_dir(runtime_env or {})
    runtime_env = _with_uploads(environment.of_run(server, run, runtime_env), working_dir, hidden)
    metadata = _metadata(folder, working_dir, hidden)
    command = ["resume"]
    if not (names_code(arguments) or is_uri(runtime_env.get("working_dir") or "")):
        metadata = _origins(server, folder) | metadata
        code = None if metadata.get(_CODE_KEY) == "" else code_at_head(server, folder, runtime_env)
        if code and (original := _original(code, metadata.get(_CODE_KEY), working_dir)):
            metadata[_CODE_KEY] = str(original)
            project = None if working_dir else metadata.get(_PROJECT_KEY)
            command, runtime_env = _with_code(server, code, original, project, runtime_env, hidden)
    _start(server, entrypoint(*command, folder, *arguments), metadata, runtime_env, follow)


def _origins(server: JobServer, folder: str) -> dict[str, str]:
    """Return where the code of a run's last job came from. A job that was refused may be of another project."""
    last: dict[str, str] = {}
    for _, job in server.history():
        shorter, longer = sorted((PurePath(path).parts for path in (folder, job["metadata"][FOLDER_KEY])), key=len)
        if job.get("job_id") and longer[-len(shorter) :] == shorter:  # one of the paths may be relative
            last = job["metadata"]
    return {key: last[key] for key in (_CODE_KEY, _PROJECT_KEY, _PORT_KEY) if key in last}


def _original(code: RunCode, recorded: str | None, working_dir: Path | None) -> Path | None:
    """Return the folder on this machine from which a run takes its code. Tell the user if there is none."""
    if working_dir is not None and (folder := code.original_from(working_dir.resolve())):
        return folder
    if recorded and code.is_in(Path(recorded)):
        return Path(recorded)
    return report_changes(code, "--working-dir {}")


def _with_code(
    server: JobServer,
    code: RunCode,
    original: Path,
    project: str | None,
    runtime_env: dict[str, Any],
    hidden: Sequence[Path],
) -> tuple[list[str], dict[str, Any]]:
    """Return the words and the runtime environment of a job that resumes a run with the code in `original`.

    Args:
        project: The `--working-dir` of an earlier job. It goes up again, since the code may open the files there.
    """
    if changed := code.changes_in(original):
        print(f"note: the run goes on with your changes to {shorten(changed)}", file=sys.stderr)
    if project and original.is_relative_to(project) and within_upload(code.folder):
        print(f"uploading {project} again, the run's --working-dir", file=sys.stderr)
        with_project = _with_uploads(runtime_env, Path(project), hidden)
        try:
            server.run_command("--version", runtime_env=with_project)  # the folder may have grown too large
        except ConfigError as error:
            print(f"warning: the run gets only its Python modules from {project}. {error.what}", file=sys.stderr)
        else:
            packed = packed_paths(Path(project), with_project.get("excludes") or ())
            if packed.issuperset(imported_files(original, code.modules)):
                return ["job", "resume", f"--code={original.relative_to(project)}"], with_project
            runtime_env = with_project
    if not changed:
        return ["resume"], runtime_env
    place, package = upload_code(server, code, original, set(hidden))
    modules = [package, *runtime_env.get("py_modules", ())]
    return ["job", "resume", f"--code={place}"], runtime_env | {"py_modules": modules}


def local_working_dir(runtime_env: dict[str, Any]) -> Path | None:
    """Return the working directory of a runtime environment, if that is a folder of this machine."""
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
        metadata[_PROJECT_KEY] = str(working_dir.resolve())
    if hidden:
        metadata[_HIDDEN_KEY] = json.dumps([str(path) for path in hidden])
    return metadata


def _start(
    server: JobServer, command: str, metadata: dict[str, str], runtime_env: dict[str, Any], follow: bool
) -> None:
    name = metadata[NAME_KEY]
    print(f"run {name}", flush=True)
    variables = runtime_env.get("env_vars", {}) | {STOP_SIGNAL_VARIABLE: STOP_SIGNAL}
    print_output(server, server.submit(command, metadata, runtime_env | {"env_vars": variables}), name, follow)
