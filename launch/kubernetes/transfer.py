"""`zoray upload` copies data onto a volume; `export` and `logs` with `--kubernetes` copy a model or a log off it.

A short-lived pod mounts the volume, and the user's `kubectl` reaches it.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from glob import glob
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

from launch.inputs import local_files, with_inputs_in_bucket
from launch.kubernetes import archive
from launch.kubernetes.templates import VOLUME, Object, PodOptions, container, read_ray_job, worker_group
from launch.policy import policy_of
from launch.policy.uploads import is_private_file
from zoray.errors import ConfigError, DataError, ResourceError, RunError, shorten
from zoray.run_file.load import RunFile
from zoray.run_file.no_secrets import refuse_secrets_in_code
from zoray.run_file.parent import on_cluster
from zoray.schema import RunConfig
from zoray.system.deleting import remove_dead_drafts, remove_empty
from zoray.system.file_clients import as_pattern
from zoray.system.files import is_uri

_KILLED = 137


_START_TIMEOUT = 900.0
"""Seconds for a node to come up and to pull the image."""

_LIFETIME = 12 * 3600
"""Seconds after which a pod ends if nobody has deleted it."""

_FATAL_REASONS = ("ErrImageNeverPull", "ImagePullBackOff", "InvalidImageName", "CreateContainerConfigError")


class VolumePod:
    """A pod like a run's workers, without Ray and GPUs, that mounts the volume. It exists within a `with` block."""

    memory_request = "512Mi"

    def __init__(self, options: PodOptions) -> None:
        self.options = options
        self.name = ""

    def __enter__(self) -> VolumePod:
        if shutil.which("kubectl") is None:
            raise ResourceError("There is no command `kubectl`.", where="PATH", advice="install Kubernetes' client")
        self._kubectl("get", "persistentvolumeclaim", self.options.storage_claim or "")
        self.name = self._kubectl("create", "--filename=-", "--output=name", stdin=json.dumps(self.manifest())).strip()
        try:
            self._wait_until_running()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *raised: object) -> None:
        try:
            self._kubectl("delete", self.name, "--wait=false", "--ignore-not-found")
        except ResourceError as error:
            print(f"warning: {self.name} is left behind: {error.what}", file=sys.stderr)

    def manifest(self) -> Object:
        """Return the pod, as it is created."""
        pod = worker_group(read_ray_job("zoray-copy", self.options.image, self.options.storage_claim))["template"]
        pod["metadata"]["generateName"] = "zoray-copy-"
        pod["spec"].update(terminationGracePeriodSeconds=1, activeDeadlineSeconds=_LIFETIME)
        self.options.give_credentials(pod)
        sleeper = container(pod)
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            del sleeper[probe]
        sleeper["command"] = ["sleep", "infinity"]
        sleeper["resources"] = {"requests": {"cpu": "100m", "memory": self.options.memory or self.memory_request}}
        if self.options.memory:
            sleeper["resources"]["limits"] = {"memory": self.options.memory}
        return {"apiVersion": "v1", "kind": "Pod", **pod}

    def start(self, *words: str, **streams: Any) -> Popen[bytes]:
        """Start `zoray pod WORDS` in the pod, with `subprocess.Popen`'s `stdin` and `stdout`."""
        stdin = ["--stdin"] if "stdin" in streams else []
        command = ["kubectl", f"--namespace={self.options.namespace}", "exec", *stdin, self.name, "--", "zoray", "pod"]
        return Popen([*command, *words], **streams)

    def _wait_until_running(self) -> None:
        deadline = time.monotonic() + _START_TIMEOUT
        last_obstacle = ""
        while True:
            status = json.loads(self._kubectl("get", self.name, "--output=json"))["status"]
            if status["phase"] == "Running":
                return
            obstacle = _obstacle(status)
            if status["phase"] != "Pending" or obstacle.startswith(_FATAL_REASONS) or time.monotonic() > deadline:
                what = f"A pod with the image {self.options.image} does not start: {obstacle or status['phase']}"
                advice = "check --image (or ZORAY_IMAGE), --image-pull-secret, --storage-claim and --memory"
                raise ResourceError(what, where=f"namespace {self.options.namespace}", advice=advice)
            if obstacle not in ("", last_obstacle):
                print(f"waiting for {self.name}: {obstacle}", file=sys.stderr)
            last_obstacle = obstacle
            time.sleep(0.5)

    def _kubectl(self, *words: str, stdin: str = "") -> str:
        command = ["kubectl", f"--namespace={self.options.namespace}", *words]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True)
        if result.returncode:
            complaint = result.stderr.strip().rpartition("\n")[2]
            advice = "check kubectl's context, --namespace and --storage-claim; k8s/base/cluster makes the last two"
            raise ResourceError(f"`kubectl {words[0]}` has failed: {complaint}", advice=advice)
        return result.stdout


class ExportPod(VolumePod):
    """A pod with the memory that the export of a model of 8B needs. A full node evicts those that use more first."""

    memory_request = "2Gi"


def _obstacle(status: Object) -> str:
    """Return Kubernetes' reason why a pod does not run, or an empty string if it is just starting."""
    states = [state for entry in status.get("containerStatuses", ()) for state in entry["state"].values()]
    states += [condition for condition in status.get("conditions", ()) if condition["type"] == "PodScheduled"]
    explained = (f"{state['reason']}: {state['message']}" for state in (*states, status) if state.get("message"))
    return next(explained, "")


def upload(config_path: str, overrides: list[str], also: Sequence[Path], replace: bool, pod: VolumePod) -> None:
    """Copy the local files that a configuration names to where the rendered run looks for them.

    Args:
        also: Further files or folders, beside the configuration or in the working directory.
        replace: Whether to overwrite files with other content. Runs that have read them can no longer be resumed.

    Raises:
        DataError: A file is missing or outside those folders, or the volume has a different one of that name.
        ResourceError: The pod does not start.
        SystemExit: The pod has failed, and has said why.
    """
    config = RunFile(config_path, overrides, take_parent=on_cluster).complete()
    if is_uri(config.output_dir):
        _upload_to_bucket(config, also)
        return
    files = _files_to_upload(config, config_path, also)
    if not files:
        print(f"{config_path} names no files of this machine: there is nothing to upload")
        return
    refuse_secrets_in_code(file for file in files.values() if file.suffix == ".py")
    with pod:
        with pod.start("digests", stdin=PIPE, stdout=PIPE) as process:
            reply = process.communicate(json.dumps(list(files)).encode())[0]
        _check_exit(process)
        present = json.loads(reply)
        differing = [name for name in present if present[name] != archive.digest(files[name])]
        if differing and not replace:
            what = f"The volume has other files under these names: {', '.join(differing)}. Nothing was copied."
            advice = "rename yours, or add --replace if no run that has read the others is to be resumed or exported"
            raise DataError(what, where=f"claim {pod.options.storage_claim}", advice=advice)
        missing = {name: path for name, path in files.items() if name not in present or name in differing}
        # A broken pipe means that the pod has failed: its message and its status say more.
        with suppress(BrokenPipeError), pod.start("receive", stdin=PIPE) as process:
            assert process.stdin is not None
            archive.send(missing, process.stdin)
        _check_exit(process)
    for name in files:
        print(f"{VOLUME / name}: {'copied' if name in missing else 'was there already'}")


def download(run: str, to: Path, export_arguments: Sequence[str], pod: VolumePod) -> None:
    """Run `zoray export RUN EXPORT_ARGUMENTS` in a pod, and copy the result into a new folder of this machine.

    Raises:
        RunError: The folder is not empty or cannot be written.
        ResourceError: The pod does not start, runs out of memory, or the connection breaks.
        SystemExit: The export has failed, and has said why.
    """
    to = to.expanduser()
    try:
        is_new = not to.exists()
        to.mkdir(parents=True, exist_ok=True)
        remove_dead_drafts(to)
        if any(to.iterdir()):
            raise RunError(f"{to} is not empty.", where="--to", advice="name a new folder")
        try:
            _receive_export(pod, to, [run, *export_arguments])
        except BaseException:
            if is_new:
                remove_empty(to)
            raise
    except OSError as error:
        what = f"{to} cannot be written: {error.strerror}."
        raise RunError(what, where="--to", advice="name a new folder on a disk with room") from error
    print(f"{run} is in {to}")


def log_on_volume(run: str, output_dir: str, pod: VolumePod) -> bytes:
    """Return a run's log. Raise SystemExit if the pod has failed, and has said why."""
    with pod, pod.start("log", "--", run, output_dir, stdout=PIPE) as process:
        log = process.communicate()[0]
    if process.returncode:
        raise SystemExit(process.returncode)
    return log


def require_volume(run: str, output_dir: str, to: str = "") -> None:
    """Raise ConfigError if a command with `--kubernetes` names a bucket for its run or its result."""
    if is_uri(run) or is_uri(output_dir):
        raise ConfigError("A run in a bucket is read without a pod.", where="--kubernetes", advice="leave it out")
    if is_uri(to):
        raise ConfigError("The pod's export is copied to this machine.", where="--to", advice="name a new folder")


def _receive_export(pod: VolumePod, to: Path, arguments: Sequence[str]) -> None:
    with pod, pod.start("export", f"--shown-as={to}", "--", *arguments, stdout=PIPE) as process:
        assert process.stdout is not None
        try:
            archive.receive(process.stdout, to)
            process.stdout.read()  # tar's padding
        except ResourceError:
            process.stdout.close()
            _check_exit(process)
            raise


def _upload_to_bucket(config: RunConfig, also: Sequence[Path]) -> None:
    if also:
        what = "A bucket gets the modules that your functions import by itself, and no other files."
        advice = "leave it out, or put the whole folder into the bucket and name that in task.functions_dir"
        raise DataError(what, where="--also", advice=advice)
    with_inputs_in_bucket(config, config.output_dir)
    print(f"{config.output_dir} has all that the run reads from this machine")


def _files_to_upload(config: RunConfig, config_path: str, also: Sequence[Path]) -> dict[str, Path]:
    """Return the local files by their paths on the volume."""
    folders = (Path(config_path).resolve().parent, Path.cwd())
    paths = [Path(os.path.abspath(path)) for path in also]
    for path in local_files(config, config_path).values():
        matches = [path] if path.exists() else sorted(glob(as_pattern(path), recursive=True))
        paths += [Path(os.path.abspath(match)) for match in matches]
    files: dict[str, Path] = {}
    for path in paths:
        folder = next((folder for folder in folders if path.is_relative_to(folder)), None)
        if folder is None:
            what = f"{path} is neither beside the configuration nor in the working directory."
            raise DataError(what, where=config_path, advice="move or link it there, and name it by a relative path")
        files |= archive.files_in(path, str(path.relative_to(folder)))
    hidden = policy_of(config).kept_off_volume(folders)
    if left_out := sorted(name for name, path in files.items() if is_private_file(path, hidden)):
        print(f"note: keys and the data of sites stay on this machine: {shorten(left_out)}", file=sys.stderr)
    for name in left_out:
        del files[name]
    for path in files.values():
        if not (path.is_file() and os.access(path, os.R_OK)):
            raise DataError(f"{path} is not a file that can be read.", advice="check its path and its permissions")
    return files


def _check_exit(process: Popen[bytes]) -> None:
    status = process.wait()
    if status == _KILLED:
        raise ResourceError("The pod was killed, most likely for lack of memory.", advice="give it more with --memory")
    if status:
        raise SystemExit(status)
