"""`zoray upload` and `zoray download`: data onto the cluster's volume, and a trained model off it."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from glob import glob
from pathlib import Path
from subprocess import PIPE, Popen

from launch._internal.inputs.bucket import with_inputs_in_bucket
from launch._internal.inputs.local_files import local_files
from launch._internal.kubernetes import archive
from launch._internal.kubernetes.templates import VOLUME
from launch._internal.kubernetes.volume_pod import VolumePod
from launch._internal.policy import policy_of
from launch._internal.policy.uploads import is_private_file
from zoray._core.config.load import RunFile
from zoray._core.schema import RunConfig
from zoray._core.system.files import is_uri
from zoray.errors import DataError, ResourceError, RunError, shorten

_KILLED = 137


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
    config = RunFile(config_path, overrides).complete()
    if is_uri(config.output_dir):
        _upload_to_bucket(config, also)
        return
    files = _files_to_upload(config, config_path, also)
    if not files:
        print(f"{config_path} names no files of this machine: there is nothing to upload")
        return
    with pod:
        with pod.start("digests", stdin=PIPE, stdout=PIPE) as process:
            reply = process.communicate(json.dumps(list(files)).encode())[0]
        _check_exit(process)
        present = json.loads(reply)
        differing = [name for name in present if present[name] != archive.digest(files[name])]
        if differing and not replace:
            what = f"The volume has other files under these names: {', '.join(differing)}. Nothing was copied."
            advice = "rename yours, or add --replace if no run that has read the others is to be resumed or exported"
            raise DataError(what, where=f"claim {pod.claim}", advice=advice)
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
        if any(to.iterdir()):
            raise RunError(f"{to} is not empty.", where="--to", advice="name a new folder")
        try:
            _receive_export(pod, to, [run, *export_arguments])
        except BaseException:
            if is_new:
                with suppress(OSError):
                    to.rmdir()
            raise
    except OSError as error:
        what = f"{to} cannot be written: {error.strerror}."
        raise RunError(what, where="--to", advice="name a new folder on a disk with room") from error
    print(f"{run} is in {to}")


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
        matches = [path] if path.exists() else sorted(glob(str(path), recursive=True))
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
