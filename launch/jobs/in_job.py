"""Lets a run outlast the Ray job that it is in: Ray deletes the job's uploads, and its working directory is one."""

from __future__ import annotations

import filecmp
import json
import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from launch.inputs import inputs_of, with_inputs_at
from launch.jobs.replaced_code import keep_code_in_bucket, keep_overwritten
from launch.jobs.run_code import CODE_KEY, code_of, names_code, report_changes
from zoray.errors import ConfigError, ResourceError, ZorayError, reason
from zoray.run.folder import RunFolder, storage_error
from zoray.run_file.uploads import JOB_CONFIG, KEPT, UPLOAD, with_texts, within_upload
from zoray.schema import RunConfig
from zoray.system.files import exists, is_uri, new_files


def lasting(path: str) -> str:
    """Return where a run's path leads if it does not begin in an upload, but in the folder in which Ray was started."""
    if is_uri(path) or path.startswith(("/", "~")) or within_upload(os.getcwd()) is None:
        return path
    for process in psutil.Process().parents():
        with suppress(psutil.Error):
            if process.name() == "raylet":
                return os.path.normpath(os.path.join(process.cwd(), path))
    what = f"{path} is in the job's working directory, which Ray deletes."
    raise ConfigError(what, where="output_dir", advice="give an absolute path, or a bucket")


def with_lasting_folder(config: RunConfig) -> RunConfig:
    """Return the configuration with an `output_dir` that Ray does not delete."""
    return config.model_copy(update={"output_dir": lasting(config.output_dir)})


def link_from(output_dir: str, folder: RunFolder) -> None:
    """Let the job's later commands find a run in the `output_dir` that `lasting` has replaced."""
    if lasting(output_dir) != output_dir:
        with suppress(OSError):  # they can still name its path
            os.makedirs(output_dir, exist_ok=True)
            os.symlink(folder.address, os.path.join(output_dir, folder.name))


def find_run(run: str, output_dir: str) -> RunFolder:
    """Find a run as `RunFolder.find` does, but first where `lasting` puts it."""
    place = lasting(run if os.path.dirname(run) else os.path.join(output_dir, run))
    is_in_upload = within_upload(os.getcwd()) is not None
    return RunFolder.find(place if is_in_upload and exists(place) else run, output_dir)


def report_copied_code(run: str, overrides: Sequence[str], output_dir: str) -> None:
    """Say if a run that is resumed here has another copy of its code. For a job, the submitting machine says it."""
    if JOB_CONFIG in os.environ or names_code(overrides):
        return
    with suppress(ZorayError):  # the resume itself says what is wrong with the run
        if (code := code_of(find_run(run, output_dir))) and code.is_copy:
            report_changes(code, f"{CODE_KEY}={{}}")


def leave_deleted_folder() -> None:
    """Go to another working directory if Ray has deleted this one, as it may when it unpacks the upload again."""
    try:
        os.getcwd()
    except FileNotFoundError:
        os.chdir("/")


def with_unpacked_paths(keys: Any) -> Any:
    """Return the keys that `zoray submit` has sent, with the paths at which Ray has unpacked their inputs."""

    def moved(text: str) -> str:
        return _package_among(sys.path, text) + text if f"{text}/".startswith(f"/{UPLOAD}/") else text

    def anchored(path: str) -> str:
        """Keep `.` from meaning the temporary folder of the job's run file."""
        return os.getcwd() if os.path.normpath(path) == "." else path

    keys = with_texts(keys, moved)
    for section in (keys, keys.get("task", {})):
        for name in section.keys() & {"model", "from_adapter", "teacher", "train", "eval", "functions_dir"}:
            section[name] = with_texts(section[name], anchored)
    return keys


def _package_among(python_path: Sequence[str], wanted: str = "") -> str:
    """Return the folder of an unpacked upload. Of several, it is the one with the path `wanted`."""
    ours = [folder for folder in python_path if "py_modules_files" in folder and os.path.isdir(f"{folder}/{UPLOAD}")]
    if ours:
        return max(ours, key=lambda folder: os.path.exists(folder + wanted))
    raise ResourceError("Ray has not unpacked the run's uploaded inputs on this machine.", advice="submit it again")


def keep_uploads(config: RunConfig, folder: RunFolder) -> None:
    """Copy what a run reads from uploads into its folder, and keep what that replaces.

    A bucket has the uploads already, and hidden data are never copied.
    """
    if folder.store.is_remote:
        keep_code_in_bucket(folder, config)
        return
    try:
        uploads = {
            folder.path / KEPT / str(within_upload(str(file))): file
            for source in inputs_of(config)
            if within_upload(source.written) is not None and not _is_kept(source.written, folder)
            for file in source.files
        }
        missing = [target for target in uploads if not target.exists()]
        changed = [target for target, file in uploads.items() if target.exists() and _differ(target, file)]
        if changed:
            keep_overwritten(folder, changed)
        for target in (*missing, *changed):
            with new_files(str(target.parent)) as staging:
                shutil.copyfile(uploads[target], staging / target.name)
    except OSError as error:
        raise storage_error(error, folder.path) from error


def with_kept_parent(config: RunConfig, folder: RunFolder) -> RunConfig:
    """Return the configuration with the copies that `keep_uploads` has made of what comes from `from_run`.

    The originals are temporary or in the parent's folder, and only this machine has them.
    """
    if config.from_run is None or folder.store.is_remote:
        return config
    names = {key: within_upload(getattr(config, key) or "") for key in ("model", "from_adapter")}
    copies = {key: folder.path / KEPT / name for key, name in names.items() if name}
    return config.model_copy(update={key: str(copy) for key, copy in copies.items() if copy.exists()})


def _differ(one: Path, other: Path) -> bool:
    filecmp.clear_cache()  # it goes by size and time
    return not filecmp.cmp(one, other, shallow=False)


def _is_kept(path: str, folder: RunFolder) -> bool:
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder.store.locate(KEPT)))


def offer_kept_uploads(config: RunConfig, folder: RunFolder) -> bool:
    """Have `ray.init` send the run's copy of its uploads to a cluster's machines. Return whether it will."""
    import ray

    joins_cluster = os.environ.get("RAY_ADDRESS") and not ray.is_initialized()
    if not joins_cluster or not any(_is_kept(source.written, folder) for source in inputs_of(config)):
        return False
    job = json.loads(os.environ.get(JOB_CONFIG, "{}"))
    runtime_env = job.setdefault("runtime_env", {})
    runtime_env["py_modules"] = [folder.store.locate(KEPT), *runtime_env.get("py_modules", ())]
    runtime_env.pop("excludes", None)  # they are meant for the working directory
    os.environ[JOB_CONFIG] = json.dumps(job)
    return True


def with_sent_paths(config: RunConfig, folder: RunFolder) -> RunConfig:
    """Return the configuration with the paths at which all machines have what `offer_kept_uploads` has sent."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    task: Any = ray.remote(lambda: sys.path)
    try:
        root = Path(_package_among(ray.get(task.options(num_cpus=0, scheduling_strategy=here).remote())), UPLOAD)
    except ray.exceptions.RayError as error:
        raise ResourceError(f"Ray cannot unpack the run's inputs: {reason(error)}.", where=folder.address) from error

    def sent(path: str) -> str:
        return str(root / str(within_upload(path))) if _is_kept(path, folder) else path

    return with_inputs_at(config, lambda source: sent(source.written))
